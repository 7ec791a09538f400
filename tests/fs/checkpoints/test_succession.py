"""Which saves an upload must not leave out, because the newest one may build on them."""

import pytest

from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import SaveListing
from fs.checkpoints.succession import Succession


def chain_of(*megabytes):
    listings, succession = {}, Succession()
    for step, size in enumerate(megabytes, 1):
        file = SavedFile(f"run/step_{step}/model.pt", step, 1, size << 20, step, 0o100644)
        listings[f"step_{step}"] = SaveListing((step,), files={file.key: file})
        succession.observe(listings)
    return succession.chain(listings)


@pytest.mark.parametrize("size", [5, 50, 70, 89])
def test_a_smaller_save_goes_with_its_base(size):
    assert chain_of(100, 100, size, size) == {"step_2", "step_3", "step_4"}


def test_saves_of_nearly_one_size_are_full():
    assert not chain_of(100, 97, 99, 95)


@pytest.mark.parametrize("kept", [[], [1]])
def test_shrinking_saves_that_the_job_rotates_form_no_growing_chain(kept):
    """The job keeps its last three saves, and perhaps its first and largest one."""
    listings, succession = {}, Succession()
    for step in range(1, 20):
        size = int(1e9 * 0.8**step)
        file = SavedFile(f"run/step_{step}/model.pt", step, 1, size, step, 0o100644)
        listings[f"step_{step}"] = SaveListing((step,), files={file.key: file})
        succession.observe(listings)
        if step - 3 not in kept:
            listings.pop(f"step_{step - 3}", None)
        succession.observe(listings)
        assert step < 5 or len(succession.chain(listings)) <= 3


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="only its name could show a delta")
def test_a_delta_of_full_size_goes_with_its_base():
    assert chain_of(100, 100, 100)
