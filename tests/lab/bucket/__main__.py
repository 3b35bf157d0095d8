from .. import runner
from . import action_cost, chain, changed_output, cold_worker, crashed_member, many_outputs, reuse, small_blobs

runner.main(
    "scripts/bench bucket",
    {
        "chain": chain.measure,
        "action_cost": action_cost.measure,
        "cold_worker": cold_worker.measure,
        "many_outputs": many_outputs.measure,
        "small_blobs": small_blobs.measure,
        "changed_output": changed_output.measure,
        "crashed_member": crashed_member.measure,
        "reuse": reuse.measure,
    },
)
