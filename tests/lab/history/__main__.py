from .. import runner
from . import peak, trends

runner.main("scripts/bench history", {"peak": peak.measure, "trends": trends.measure})
