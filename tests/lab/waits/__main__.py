from .. import runner
from . import builds, dependent, flags, transfers

runner.main(
    "scripts/bench waits",
    {"transfers": transfers.measure, "dependent": dependent.measure, "builds": builds.measure, "flags": flags.measure},
)
