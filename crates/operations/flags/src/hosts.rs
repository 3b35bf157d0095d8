//! Turns the value of an address flag, such as `--listen`, into an IP address. The value may be a
//! go-sockaddr template like `{{ GetPrivateIP }}`, so that one setting suits all machines.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::{error::FlagError, machine::Machine};

/// The default template of host flags.
pub(super) const PRIVATE_IP: &str = "{{ GetPrivateIP }}";

/// Evaluates a template and trims the result.
pub(super) fn evaluate(
    flag: &'static str,
    template: &str,
    machine: &Machine,
) -> Result<String, FlagError> {
    match bbb_sockaddr::evaluate(template, &machine.interfaces) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(FlagError::value(flag, template, error.to_string())),
    }
}

/// Evaluates a template to an IP address. Returns `None` if the result is empty.
pub(super) fn host_of(
    flag: &'static str,
    template: &str,
    machine: &Machine,
) -> Result<Option<IpAddr>, FlagError> {
    let text = evaluate(flag, template, machine)?;
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(&text);
    match bare {
        "" => Ok(None),
        "localhost" => Ok(Some(Ipv4Addr::LOCALHOST.into())),
        bare if bare.parse::<SocketAddr>().is_ok() => {
            let port_flag = flag.strip_suffix("host").unwrap_or_default();
            let advice =
                format!("use an IP address without a port; that goes in --{port_flag}port");
            Err(FlagError::value(flag, template, advice))
        }
        bare => bare.parse().map(Some).map_err(|_| {
            let many = text.split_whitespace().count() > 1;
            let advice = if many { "use one IP address (| limit 1)" } else { "use an IP address" };
            let gives =
                if template.trim() == text { String::new() } else { format!("gives {text:?}, ") };
            FlagError::value(
                flag,
                template,
                format!("{gives}{advice} or a template that gives one"),
            )
        }),
    }
}
