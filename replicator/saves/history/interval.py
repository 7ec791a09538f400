"""Finds the time of training between two saves that wastes least. Pure.

The model is that of Young and Daly: failures come at random, at a constant rate, and each loses the work since the last
save. The time for a restart does not move the optimum, and is left out.
"""

import math

MIN_FAILURES = 3  # fewer give no rate
MIN_MTBF_S = 600.0  # jobs that die sooner are tests or have a bug, and do not fail at random
MIN_SAVE_S = 0.001
MIN_INTERVAL_S = (
    30.0  # a save also takes time that no filesystem sees, such as the copy from the GPU
)


def best_interval_s(save_s: float, mtbf_s: float) -> float:
    """Returns Daly's estimate of the optimum. For short saves it is Young's: sqrt(2 * save_s * mtbf_s)."""
    save_s = max(save_s, MIN_SAVE_S)
    if save_s >= 2 * mtbf_s:
        return mtbf_s
    ratio = save_s / (2 * mtbf_s)
    return math.sqrt(2 * save_s * mtbf_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - save_s


def waste(interval_s: float, save_s: float, mtbf_s: float) -> float:
    """Returns the expected share of the time that goes into saves and into lost work."""
    failures = (interval_s + max(save_s, MIN_SAVE_S)) / mtbf_s
    return 1.0 if failures > 100 else 1 - interval_s / (mtbf_s * math.expm1(failures))
