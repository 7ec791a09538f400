"""The files of ranks are compared by their bytes, because their number can change."""

import pytest

from fs.checkpoints.lacks import missing_roles


@pytest.mark.parametrize(
    ("before_mb", "now_mb", "is_short"),
    [
        ([2, 2, 2, 2], [4, 4], False),
        ([2, 2, 2, 2], [2, 2, 2], True),
        ([4, 4], [2, 2, 2, 2], False),
        ([4, 4], [2, 2, 2], True),
        ([4, 4], [4, 2, 1], False),
    ],
)
def test_another_number_of_ranks_needs_the_same_bytes(before_mb, now_mb, is_short):
    before, now = ({"rank_#.pt": [size << 20 for size in sizes]} for sizes in (before_mb, now_mb))
    assert missing_roles(now, [before]) == ["rank_#.pt"] * is_short
