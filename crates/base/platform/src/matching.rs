//! Matches the platform properties that an action requires against those that a worker offers with
//! `--platform`. The scheduler uses this to choose workers, and to explain why none fits.

use crate::{
    bazel_hints, counted,
    docker::{self, CONTAINERS},
    internal::{ADMITTED_BY, UNIQUE_EXEC_ROOT, is_internal},
    names::{
        ANY_IMAGE, DEVICE, EXCLUSIVE_DEVICE, IMAGE, IMAGE_SCHEME, NETWORK, PRIVILEGED,
        is_own_property,
    },
    network::{self, forbids_network},
    options::{ActionOptions, Sharing},
    run::{CALL, JOBS, RUNNERS},
    secrets::TAKES_SECRETS,
    table::{EDITS_COMMAND, FALSE, Rule, Setting, TRUE, is_one_of, is_spelling_of, rule, rules},
};

/// Each list names one architecture or operating system.
const SYNONYMS: [&[&str]; 3] =
    [&["x86_64", "x86-64", "amd64"], &["aarch64", "arm64", "arm-a64"], &["macos", "darwin", "osx"]];

const NO_NETWORK: &str = "is forbidden on workers that have --platform=network=off";

const NO_ENTRYPOINT: &str = "needs a worker that can run images";
const NO_CONTAINERS: &str = "needs a worker with --sandbox_containers";
const NO_SECRETS: &str = "stands for env-secrets or the command run, for which an external worker needs secrets = true in its rule of the policy";
const NO_RUNNERS: &str = "stands for the command run, which needs a worker with the sandbox";
const NO_DEVICE: &str = "needs a worker with --sandbox_device";
const NO_SCHEME: &str =
    "must begin with docker://, unless a worker offers the same value with --platform";
const NO_IMAGES: &str = "needs a worker that has namespaces and overlays (`buildbuildbuild doctor` checks a machine), \
                         or one that offers the same value with --platform";

/// The name of a requirement that [`offered_or_obeyed`] made.
const OFFERED_OR_OBEYED: &str = "offered-or-obeyed";

/// How a property restricts the choice of worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// Only a worker that offers the property may run the action. Unsupported features belong here,
    /// so that an operator can declare that a worker has them.
    Required,
    /// A hint. If some workers offer exactly this pair, they run the action; otherwise any worker
    /// does.
    IfOffered,
    /// If some workers offer exactly this pair, they run the action; otherwise it requires
    /// [`offered_or_obeyed`].
    IfOfferedElseObeyed,
    /// The property plays no part in scheduling.
    Never,
}

/// How the property `name=value` restricts the choice of worker.
pub fn routing(name: &str, value: &str) -> Routing {
    let Some(rule) = rule(name) else {
        let asks_nothing = counted::requested_amount((name, value)) == Some(0);
        return if asks_nothing { Routing::Never } else { Routing::Required };
    };
    let is_required = match rule {
        _ if (name, value) == network::REQUIRED => true,
        Rule::Credential => return Routing::Never,
        _ if is_own_property(name) || value.trim().is_empty() => return Routing::Never,
        Rule::Obey(Setting::Devices | Setting::ExclusiveDevices) => true,
        Rule::Obey(Setting::Entrypoint) => is_one_of(value, TRUE),
        Rule::Obey(Setting::Docker | Setting::DockerTcp) => !is_one_of(value, FALSE),
        Rule::Obey(_) | Rule::Reserve(_) | Rule::Ignore | Rule::UsedElsewhere => false,
        Rule::ObeyInContainer { unset, .. } if is_one_of(value, unset) => false,
        Rule::ObeyInContainer { setting: Setting::Image, .. }
            if !value.trim().starts_with(IMAGE_SCHEME) =>
        {
            true
        }
        Rule::ObeyInContainer { .. } => return Routing::IfOfferedElseObeyed,
        Rule::MatchHost => true,
        Rule::Match { unset } => !is_one_of(value, &[unset]),
        Rule::Refuse { except, .. } => !is_one_of(value, except),
        Rule::RefuseValue { value: refused, .. } => is_one_of(value, &[refused]),
        Rule::RefuseCommandEdit => !is_one_of(value, FALSE),
    };
    if is_required { Routing::Required } else { Routing::IfOffered }
}

/// The name in the table, if `name=value` asks for something that has no effect here.
pub fn ignored(name: &str, value: &str) -> Option<&'static str> {
    let (known, rule) = rules().find(|(known, _)| is_spelling_of(known, name))?;
    let is_ignored = match rule {
        Rule::Ignore => true,
        Rule::RefuseValue { value: refused, .. } => !is_one_of(value, &[refused]),
        _ => false,
    };
    (is_ignored && !value.trim().is_empty()).then_some(known)
}

/// The properties of an action that the scheduler gets. `options` are those parsed from
/// `properties`.
pub fn requirement<'a>(
    properties: impl Iterator<Item = (&'a str, &'a str)>,
    options: &'a ActionOptions,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    // Several properties can set the network and the devices. `options` holds their outcome, which
    // is added in one spelling.
    let routed = properties.filter(|(name, value)| {
        let is_device =
            matches!(rule(name), Some(Rule::Obey(Setting::Devices | Setting::ExclusiveDevices)));
        // Other servers need `dockerPrivileged` to run a daemon. Here it is dropped, or it would
        // make the action unschedulable.
        let is_for_docker = options.uses_docker && name.eq_ignore_ascii_case(PRIVILEGED);
        *name != NETWORK
            && !is_for_docker
            && !is_internal(name)
            && !is_device
            && routing(name, value) != Routing::Never
    });
    let devices = options.devices.keys().map(|path| (DEVICE, path.as_str()));
    let exclusive = (options.devices.iter().filter(|(_, sharing)| **sharing == Sharing::Exclusive))
        .map(|(path, _)| (EXCLUSIVE_DEVICE, path.as_str()));
    routed
        .chain(devices)
        .chain(exclusive)
        .chain((!options.secret_names.is_empty()).then_some(TAKES_SECRETS))
        // The token of a call is a secret too.
        .chain(options.call.iter().flat_map(|_| [CALL, TAKES_SECRETS]))
        .chain((options.network == Some(true)).then_some(network::REQUIRED))
}

/// A requirement that a worker satisfies if it offers `name=value`, or can run images.
pub fn offered_or_obeyed(name: &str, value: &str) -> (String, String) {
    (OFFERED_OR_OBEYED.to_owned(), format!("{name}={value}"))
}

/// The property of the action that a requirement stands for.
pub fn original_property<'a>(required: (&'a str, &'a str)) -> (&'a str, &'a str) {
    match required {
        (OFFERED_OR_OBEYED, pair) => pair.split_once('=').unwrap_or(required),
        _ => required,
    }
}

/// Whether a worker with the properties `offered` provides `name=value` as it is, and so leaves it
/// out of the [`ActionOptions`].
pub fn is_provided<'a>(
    mut offered: impl Iterator<Item = (&'a str, &'a str)>,
    (name, value): (&str, &str),
) -> bool {
    matches!(rule(name), Some(Rule::ObeyInContainer { .. }))
        && offered.any(|offered| offered != (IMAGE, ANY_IMAGE) && satisfies(offered, (name, value)))
}

/// Whether a worker with the properties `offered` satisfies one required property. Every worker
/// gives the host's network unless it forbids it.
pub fn is_satisfied<'a>(
    mut offered: impl Iterator<Item = (&'a str, &'a str)>,
    required: (&str, &str),
) -> bool {
    let (required_name, _) = required;
    // `refusal_reason` handles the policy's rules, an exclusive device is also required as a plain
    // device, and the exec root only tells the worker where to run the action.
    if [ADMITTED_BY, EXCLUSIVE_DEVICE, UNIQUE_EXEC_ROOT.0].contains(&required_name) {
        return true;
    }
    if required == CALL {
        return offered.any(|pair| pair == RUNNERS);
    }
    if required == network::REQUIRED {
        return !offered.any(|(name, value)| forbids_network(name, value) == Ok(true));
    }
    let may_be_obeyed = required_name == OFFERED_OR_OBEYED;
    let asked = original_property(required);
    offered.any(|offered| {
        satisfies(offered, asked) || (may_be_obeyed && offered == (IMAGE, ANY_IMAGE))
    })
}

/// Whether a name and value that a worker offers satisfy those that an action requires.
pub fn satisfies(offered: (&str, &str), required: (&str, &str)) -> bool {
    if counted::covers(offered, required)
        || offered == CONTAINERS && docker::is_satisfied_by_containers(required)
    {
        return true;
    }
    let (offered_name, offered_value) = offered;
    let (required_name, required_value) = required;
    if !offered_name.eq_ignore_ascii_case(required_name) {
        return false;
    }
    match rule(required_name) {
        None => offered == required,
        Some(Rule::MatchHost) => is_same_host(offered_value, required_value),
        Some(Rule::Obey(Setting::Entrypoint)) => {
            is_one_of(offered_value, TRUE) == is_one_of(required_value, TRUE)
        }
        Some(_) => offered_value == required_value,
    }
}

/// Advice for the user when no worker offers `name=value`: the rest of a sentence that starts with
/// the name.
pub fn advice(name: &str, value: &str) -> Option<&'static str> {
    match routing(name, value) {
        Routing::Required => {}
        Routing::IfOfferedElseObeyed => return Some(NO_IMAGES),
        Routing::IfOffered | Routing::Never => return None,
    }
    if [CALL, JOBS].contains(&(name, value)) {
        return Some(NO_RUNNERS);
    }
    if (name, value) == TAKES_SECRETS {
        return Some(NO_SECRETS);
    }
    let Some(rule) = rule(name) else { return bazel_hints::advice(name, value) };
    match rule {
        _ if docker::asks_for_daemon((name, value)) => Some(NO_CONTAINERS),
        _ if name == NETWORK => Some(NO_NETWORK),
        Rule::Obey(Setting::Devices) => Some(NO_DEVICE),
        Rule::Obey(Setting::Entrypoint) => Some(NO_ENTRYPOINT),
        Rule::ObeyInContainer { .. } => Some(NO_SCHEME),
        Rule::Refuse { reason, .. } | Rule::RefuseValue { reason, .. } => Some(reason),
        Rule::RefuseCommandEdit => Some(EDITS_COMMAND),
        Rule::Obey(_)
        | Rule::Reserve(_)
        | Rule::Match { .. }
        | Rule::MatchHost
        | Rule::Ignore
        | Rule::UsedElsewhere
        | Rule::Credential => None,
    }
}

fn is_same_host(offered: &str, required: &str) -> bool {
    is_one_of(offered, &[required.trim()])
        || SYNONYMS.iter().any(|names| is_one_of(offered, names) && is_one_of(required, names))
}
