//! Converts the scheduler's estimates, measurements and fair shares to and from protobuf. Every
//! value is valid, so these conversions cannot fail.

use std::time::Duration;

use bbb_scheduler::{Estimate, EstimateBasis, Measurement, Share};

use crate::proto::{self, estimate::Basis as WireBasis};

impl From<Estimate> for proto::Estimate {
    fn from(Estimate { basis, run_ms, path_ms, millicpus, memory_mib }: Estimate) -> Self {
        let basis = match basis {
            EstimateBasis::Action => WireBasis::Action,
            EstimateBasis::Target => WireBasis::Target,
            EstimateBasis::Mnemonic => WireBasis::Mnemonic,
        };
        Self { basis: basis.into(), run_ms, path_ms, millicpus, memory_mib }
    }
}

impl From<proto::Estimate> for Estimate {
    fn from(message: proto::Estimate) -> Self {
        let proto::Estimate { run_ms, path_ms, millicpus, memory_mib, .. } = message;
        let basis = match message.basis() {
            WireBasis::Action => EstimateBasis::Action,
            WireBasis::Target => EstimateBasis::Target,
            WireBasis::Mnemonic => EstimateBasis::Mnemonic,
        };
        Self { basis, run_ms, path_ms, millicpus, memory_mib }
    }
}

impl From<Measurement> for proto::Measurement {
    fn from(Measurement { has_passed, run_time, cpu, memory_bytes }: Measurement) -> Self {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self { has_passed, run_ms: ms(run_time), cpu_ms: ms(cpu), memory_bytes }
    }
}

impl From<proto::Measurement> for Measurement {
    fn from(
        proto::Measurement { has_passed, run_ms, cpu_ms, memory_bytes }: proto::Measurement,
    ) -> Self {
        Self {
            has_passed,
            run_time: Duration::from_millis(run_ms),
            cpu: Duration::from_millis(cpu_ms),
            memory_bytes,
        }
    }
}

impl From<&Share> for proto::Share {
    fn from(share: &Share) -> Self {
        Self { name: share.name.to_string(), weight: share.weight, max_slots: share.max_slots }
    }
}

impl From<proto::Share> for Share {
    fn from(proto::Share { name, weight, max_slots }: proto::Share) -> Self {
        Self { name: name.into(), weight, max_slots }
    }
}
