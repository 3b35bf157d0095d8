//! Counted resources, such as GPUs and licences: parses the amounts that a worker offers and an
//! action claims, and checks whether claims fit. The scheduler and the worker share this
//! accounting.
//!
//! A worker offers `resources:NAME=N`, or a list of devices in the place of `N`. An action asks for
//! `resources:NAME=N`. A `--sandbox_device` is counted too: an exclusive action takes all of it.

use std::collections::BTreeMap;

use crate::{
    decimal,
    names::{DEVICE, EXCLUSIVE_DEVICE},
    table::rule,
};

/// Amounts are counted in thousandths.
pub const UNIT: u64 = 1000;

/// How many actions may share a device. No worker has as many slots.
const DEVICE_SHARES: u64 = 1 << 20;

/// Something that a worker has a limited amount of.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// `resources:NAME`, by its name in lower case.
    Named(String),
    /// A `--sandbox_device`, by its path.
    Device(String),
}

/// An amount of each of some resources.
pub type Amounts = BTreeMap<Resource, u64>;

/// All counted resources of a worker.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    totals: Amounts,
    /// The devices of each unit, for the resources that list them.
    units: BTreeMap<Resource, Vec<Vec<String>>>,
}

impl Inventory {
    /// Reads the properties that a worker offers.
    pub fn of<'a>(offered: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut inventory = Self::default();
        for (name, value) in offered {
            if name == DEVICE {
                inventory.totals.insert(Resource::Device(value.into()), DEVICE_SHARES);
            }
            let Some((resource, total)) = named(name).zip(offered_amount(value)) else { continue };
            // Of repeated offers the largest counts, because it satisfies all that the others do.
            if inventory.totals.get(&resource).is_none_or(|known| *known < total) {
                inventory.units.remove(&resource);
                inventory.units.extend(units(value).map(|units| (resource.clone(), units)));
                inventory.totals.insert(resource, total);
            }
        }
        inventory
    }

    /// The amounts that an action with this [`requirement`](crate::requirement) claims on this
    /// worker.
    pub fn claim<'a>(&self, requirement: impl Iterator<Item = (&'a str, &'a str)>) -> Amounts {
        let mut claim = Amounts::new();
        if self.totals.is_empty() {
            return claim;
        }
        for (resource, amount) in requirement.filter_map(request) {
            let Some(&total) = self.totals.get(&resource) else { continue };
            // An action gets whole devices.
            let step = if self.units.contains_key(&resource) { UNIT } else { 1 };
            let claimed = claim.entry(resource).or_default();
            *claimed = amount.min(total).next_multiple_of(step).max(*claimed);
        }
        claim
    }

    /// Whether the worker has enough for `claim` beside the claims of `others`.
    pub fn fits<'a>(
        &self,
        claim: &Amounts,
        others: impl Iterator<Item = &'a Amounts> + Clone,
    ) -> bool {
        claim.iter().all(|(resource, amount)| {
            let taken = others.clone().filter_map(|other| other.get(resource).copied());
            let total = self.totals.get(resource).copied().unwrap_or(0);
            taken.chain([*amount]).try_fold(total, u64::checked_sub).is_some()
        })
    }

    /// How many actions with `claim` fit at once. `None` if it is empty.
    pub fn capacity_for(&self, claim: &Amounts) -> Option<u64> {
        claim.iter().filter_map(|(it, amount)| self.totals.get(it)?.checked_div(*amount)).min()
    }

    /// The devices of each unit of `resource`. Empty if it lists none.
    pub fn units(&self, resource: &Resource) -> &[Vec<String>] {
        self.units.get(resource).map_or(&[], Vec::as_slice)
    }

    /// The devices of all units.
    pub fn listed_devices(&self) -> impl Iterator<Item = &str> {
        self.units.values().flatten().flatten().map(String::as_str)
    }
}

/// Whether a property asks for a positive amount of a named resource.
pub(crate) fn is_request(property: (&str, &str)) -> bool {
    requested_amount(property).is_some_and(|amount| amount > 0)
}

/// The amount that a property asks for. `None` if it names no resource, or is matched as a label.
pub(crate) fn requested_amount((name, value): (&str, &str)) -> Option<u64> {
    named(name).and_then(|_| amount(value))
}

/// Whether an offered property is enough of the named resource that `required` asks for.
pub(crate) fn covers(
    (offered_name, offered_value): (&str, &str),
    required @ (required_name, _): (&str, &str),
) -> bool {
    requested_amount(required).is_some_and(|amount| {
        named(offered_name) == named(required_name) && offered_amount(offered_value) >= Some(amount)
    })
}

fn request((name, value): (&str, &str)) -> Option<(Resource, u64)> {
    match name {
        DEVICE => Some((Resource::Device(value.into()), 1)),
        EXCLUSIVE_DEVICE => Some((Resource::Device(value.into()), DEVICE_SHARES)),
        _ => named(name).zip(amount(value)),
    }
}

/// The resource that a property's name stands for. CPUs and memory have rules of their own.
pub fn named(property: &str) -> Option<Resource> {
    let (prefix, name) = property.split_once(':')?;
    let is_resource = ["resources", "resource"].iter().any(|it| prefix.eq_ignore_ascii_case(it));
    (is_resource && rule(property).is_none()).then(|| Resource::Named(name.to_ascii_lowercase()))
}

fn amount(value: &str) -> Option<u64> {
    decimal::scaled(value.trim(), UNIT.into())?.ceil().try_into().ok()
}

fn offered_amount(value: &str) -> Option<u64> {
    amount(value).or_else(|| Some(units(value)?.len() as u64 * UNIT))
}

/// Reads `/dev/a+/dev/ctl,/dev/b+/dev/ctl` as two units with two devices each.
fn units(value: &str) -> Option<Vec<Vec<String>>> {
    let devices = |unit: &str| unit.split('+').map(|path| path.trim().to_owned()).collect();
    let listed = value.split(',').filter(|unit| !unit.trim().is_empty());
    value.trim_start().starts_with('/').then(|| listed.map(devices).collect())
}
