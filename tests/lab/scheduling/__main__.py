from .. import runner
from . import auto_slots, external, flood, large_action, long_last, many_nodes, memory_hogs, new_worker, sick_worker, working_day, zones

runner.main(
    "scripts/bench scheduling",
    {
        "long_last": long_last.measure,
        "memory_hogs": memory_hogs.measure,
        "large_action": large_action.measure,
        "sick_worker": sick_worker.measure,
        "flood": flood.measure,
        "auto_slots": auto_slots.measure,
        "new_worker": new_worker.measure,
        "external_worker": external.compare_with_member,
        "idle_workers": external.measure_idle,
        "zones": zones.measure,
        "many_nodes": many_nodes.measure,
        "working_day": working_day.measure,
    },
)
