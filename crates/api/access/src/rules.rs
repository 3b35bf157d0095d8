//! The `Policy` of a node without `--policy`: flags such as `--required_header` and `--tls_writer`
//! divide clients into readers and writers. `docs/how-to/secure.md` describes it for operators.

use bbb_digest::InstanceName;
use bbb_rows::InstanceSet;

use crate::{
    caller::{Caller, Credential, Interface, KnownHeader},
    header::RequiredHeader,
    policy::Policy,
    rights::Rights,
};

/// Who may read and who may write. The default lets everybody do everything. The rules are the same
/// in all instances.
///
/// With rules for both headers and certificates, a client gets the lesser of its two sets of
/// rights.
#[derive(Clone, Debug, Default)]
pub struct AccessRules {
    /// A client with one of these headers may write. If there is none, headers do not matter.
    pub writers: Vec<RequiredHeader>,
    /// A client with one of these headers may read.
    pub readers: Vec<RequiredHeader>,
    /// Whether a client without a valid header may read.
    pub anonymous_reads: bool,
    /// The common names of the certificates that may write; a name may end in `*`. If there is
    /// none, all may.
    pub certificate_writers: Vec<String>,
    /// Whether the web UI needs no header (`--pages=open`). `anonymous_reads` does not open it.
    pub open_pages: bool,
}

impl AccessRules {
    /// Whether the web UI requires credentials.
    pub(crate) fn protects_web_ui(&self) -> bool {
        !self.open_pages && !self.writers.is_empty()
    }

    fn rights_by_header(&self, credential: Credential) -> Rights {
        match credential {
            _ if self.writers.is_empty() => Rights::ALL,
            Credential::Header(KnownHeader::Writer(_)) => Rights::ALL,
            Credential::Header(KnownHeader::Reader(_)) => Rights::READER,
            _ if self.anonymous_reads => Rights::READER,
            _ => Rights::NONE,
        }
    }

    fn rights_by_certificate(&self, name: Option<&str>) -> Rights {
        let matches =
            |pattern: &String| name.is_some_and(|name| InstanceSet::matches(pattern, name));
        if self.certificate_writers.is_empty() || self.certificate_writers.iter().any(matches) {
            Rights::ALL
        } else {
            Rights::READER
        }
    }
}

impl Policy for AccessRules {
    fn rights(&self, caller: &Caller, _: &InstanceName) -> Rights {
        self.rights_everywhere(caller)
    }

    fn rights_anywhere(&self, caller: &Caller) -> Rights {
        self.rights_everywhere(caller)
    }

    fn rights_everywhere(&self, caller: &Caller) -> Rights {
        match (caller.interface(), caller.credential()) {
            (Interface::Api, Credential::Node) => Rights::ALL,
            (Interface::Api, Credential::Runner) => Rights::OF_RUNNER,
            (Interface::Api, credential) => self
                .rights_by_header(credential)
                .intersection(self.rights_by_certificate(caller.certificate_name())),
            (Interface::WebUi, Credential::None) if self.protects_web_ui() => Rights::NONE,
            // The web UI changes nothing in the cluster.
            (Interface::WebUi, _) => Rights::READER,
        }
    }

    fn is_open(&self) -> bool {
        self.writers.is_empty() && self.certificate_writers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;
    use crate::Authenticator;

    fn rules() -> AccessRules {
        AccessRules {
            writers: vec!["x-key=old".parse().unwrap(), "x-key=new".parse().unwrap()],
            readers: vec!["x-key=look".parse().unwrap()],
            ..AccessRules::default()
        }
    }

    fn key(value: &str) -> HeaderMap {
        HeaderMap::from_iter([("x-key".parse().unwrap(), value.parse().unwrap())])
    }

    #[test]
    fn a_client_gets_the_lesser_of_its_roles() {
        let certificate_writers = vec!["ci-*".to_owned(), "admin".to_owned()];
        let rules = AccessRules { certificate_writers, ..rules() };
        for (value, name, role) in [
            ("old", Some("ci-7"), Rights::ALL),
            ("new", Some("admin"), Rights::ALL),
            ("new", Some("admin2"), Rights::READER),
            ("new", None, Rights::READER),
            ("look", Some("admin"), Rights::READER),
            ("wrong", Some("admin"), Rights::NONE),
        ] {
            let caller = Authenticator::new(&rules).api_caller(&key(value), name.map(Into::into));
            assert_eq!(rules.rights_everywhere(&caller), role, "{value} {name:?}");
        }
    }

    #[test]
    fn the_api_and_the_pages_are_opened_by_separate_flags() {
        // The roles of one sender: on the API, and on the pages.
        let roles = |rules: AccessRules, value| {
            let authenticator = Authenticator::new(&rules);
            [
                authenticator.api_caller(&key(value), None),
                authenticator.web_ui_caller(&key(value), 0),
            ]
            .map(|caller| rules.rights(&caller, &InstanceName::default()))
        };
        assert_eq!(roles(AccessRules::default(), "wrong"), [Rights::ALL, Rights::READER]);
        assert_eq!(roles(rules(), "wrong"), [Rights::NONE, Rights::NONE]);
        assert_eq!(roles(rules(), "new"), [Rights::ALL, Rights::READER]);
        let anonymous_reads = AccessRules { anonymous_reads: true, ..rules() };
        assert_eq!(roles(anonymous_reads, "wrong"), [Rights::READER, Rights::NONE]);
        let open_pages = AccessRules { open_pages: true, ..rules() };
        assert_eq!(roles(open_pages, "wrong"), [Rights::NONE, Rights::READER]);
    }

    #[test]
    fn authentication_is_needless_only_without_any_rule_for_writers() {
        let certificates =
            AccessRules { certificate_writers: vec!["ci".into()], ..Default::default() };
        let all = [AccessRules::default(), certificates, rules()];
        assert_eq!(
            all.map(|it| (it.is_open(), it.rights_anywhere(&Caller::ANONYMOUS))),
            [(true, Rights::ALL), (false, Rights::READER), (false, Rights::NONE)]
        );
    }
}
