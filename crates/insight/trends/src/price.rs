//! The resources that builds use, and their prices from the flag `--price`, for the reports on
//! costs and savings.

use std::str::FromStr;

use bbb_row_index::rollup::HOUR_US;
use serde::Serialize;

use crate::error::InvalidInput;

pub(crate) const GIB: f64 = (1_u64 << 30) as f64;
const MAX_PRICE: f64 = 1e9;
const MAX_CURRENCY_CHARS: usize = 8;
const NAMES: &str = "slot_hour, gib_out, gib_written, 1k_reads, 1k_writes or currency";

/// What builds use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Resources {
    /// The time for which actions held a slot.
    pub slot_us: u64,
    /// The time for which the commands of calls ran. They hold no slot, so it has no price.
    pub call_us: u64,
    /// What clients downloaded.
    pub downloaded_bytes: u64,
    /// The outputs that actions produced.
    pub written_bytes: u64,
    /// GET and HEAD requests to the bucket.
    pub bucket_reads: u64,
    /// All other requests to the bucket.
    pub bucket_writes: u64,
}

/// Prices, parsed from text such as `slot_hour=0.04,gib_out=0.09`. What has no price is free.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Prices {
    /// The symbol or code that is shown with amounts.
    pub currency: String,
    /// One slot for one hour.
    pub slot_hour: f64,
    /// One GiB that clients download.
    pub gib_out: f64,
    /// One GiB of outputs, for as long as it is stored.
    pub gib_written: f64,
    /// A thousand reads from the bucket.
    #[serde(rename = "1k_reads")]
    pub thousand_reads: f64,
    /// A thousand other requests to the bucket.
    #[serde(rename = "1k_writes")]
    pub thousand_writes: f64,
}

// The parser accepts no NaN.
impl Eq for Prices {}

impl Prices {
    /// The cost of slots, downloads, outputs and requests.
    pub fn parts(&self, used: &Resources) -> [f64; 4] {
        let requests = used.bucket_reads as f64 * self.thousand_reads
            + used.bucket_writes as f64 * self.thousand_writes;
        [
            used.slot_us as f64 / HOUR_US as f64 * self.slot_hour,
            used.downloaded_bytes as f64 / GIB * self.gib_out,
            used.written_bytes as f64 / GIB * self.gib_written,
            requests / 1000.0,
        ]
    }

    /// The whole cost.
    pub fn of(&self, used: &Resources) -> f64 {
        self.parts(used).iter().sum()
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let price = match name.to_ascii_lowercase().replace('-', "_").as_str() {
            "slot_hour" | "core_hour" => &mut self.slot_hour,
            "gib_out" => &mut self.gib_out,
            "gib_written" => &mut self.gib_written,
            "1k_reads" => &mut self.thousand_reads,
            "1k_writes" => &mut self.thousand_writes,
            "currency" if (1..=MAX_CURRENCY_CHARS).contains(&value.chars().count()) => {
                value.clone_into(&mut self.currency);
                return Ok(());
            }
            "currency" => return Err(format!("expected a currency such as EUR, not {value:?}")),
            _ => return Err(format!("unknown price {name:?}; expected {NAMES}")),
        };
        let number = value.parse().ok().filter(|it| (0.0..=MAX_PRICE).contains(it)).map(f64::abs);
        *price = number.ok_or_else(|| {
            format!("{name} needs a number such as 0.04, without sign or currency, not {value:?}")
        })?;
        Ok(())
    }
}

impl FromStr for Prices {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        let mut prices = Self { currency: "$".into(), ..Self::default() };
        for item in text.trim().trim_end_matches(',').split(',') {
            let (name, value) = item.split_once('=').ok_or_else(|| {
                InvalidInput(format!(
                    "expected NAME=PRICE with a decimal point, such as slot_hour=0.04, not {item:?}"
                ))
            })?;
            prices.set(name.trim(), value.trim()).map_err(InvalidInput)?;
        }
        Ok(prices)
    }
}
