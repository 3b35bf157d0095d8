"""What a slow bucket costs in time, requests and bytes. `scripts/bench bucket` runs these experiments."""

FOUR_DAYS_S = 4 * 24 * 3600
# Longer than the 30 s for which format 2 gathers uses before it records them.
USE_RECORDING_S = 35
