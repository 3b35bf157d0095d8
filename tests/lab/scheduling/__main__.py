from .. import runner
from . import auto_slots, flood, large_action, long_last, memory_hogs, sick_worker

runner.main(
    "scripts/bench-scheduling",
    {
        "long_last": long_last.measure,
        "memory_hogs": memory_hogs.measure,
        "large_action": large_action.measure,
        "sick_worker": sick_worker.measure,
        "flood": flood.measure,
        "auto_slots": auto_slots.measure,
    },
)
