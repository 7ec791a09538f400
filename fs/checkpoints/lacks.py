"""Decides which files a save lacks. A recovery, the keeper's reviews and all commands ask here. Pure."""

from collections.abc import Collection, Mapping, Sequence

from fs.checkpoints.kinds import SMALL_BYTES

Shape = Mapping[str, Collection[int]]  # the sizes of the files of a save, by role


def missing_roles(
    shape: Shape, earlier: Sequence[Shape], *, ranks: int | None = None, has_idle_rank: bool = False
) -> list[str]:
    """Returns the roles that all *earlier* saves have, and of which a save has less.

    *ranks*: the number of its writers, if another job may have written the earlier saves.
    *has_idle_rank*: a process of its job has died without a file.
    """
    if not earlier:
        return []
    largest = max((size for sizes in earlier[-1].values() for size in sizes), default=0)
    missing = []
    for role, usual in earlier[-1].items():
        own, count = shape.get(role, ()), min(len(other.get(role, ())) for other in earlier)
        if not count:
            # Only some saves have ema.pt.
            continue
        if not own:
            is_short = True
        elif has_idle_rank and len(own) > len(usual):
            # The job has grown from two ranks to four, and three have written.
            is_short = True
        elif max(usual) > SMALL_BYTES or 0 < max(usual) == largest:
            # After resharding, rank_0.pt and rank_1.pt hold the bytes of four files, or the other way round.
            part = min(usual) if len(own) < len(usual) else max(own)
            is_short = len(own) != len(usual) and sum(own) < sum(usual) - part / 2
        else:
            # A job of two ranks has no rng_3.pt.
            is_short = len(own) < min(count, ranks or count)
        if is_short:
            missing.append(role)
    return missing
