//! The access flags as data, and the `Policy` that they state. `docs/how-to/secure.md` describes it for operators.

use bbb_digest::InstanceName;

use crate::{
    caller::{Caller, Credential, Interface, KnownHeader},
    header::RequiredHeader,
    policy::{Policy, Role},
};

/// Who may read and who may write. The default lets everybody do everything. The rules are the same in all instances.
///
/// With rules for both headers and certificates, a client gets the lesser of its two roles.
#[derive(Clone, Debug, Default)]
pub struct AccessRules {
    /// A client with one of these headers may write. If there is none, headers do not matter.
    pub writers: Vec<RequiredHeader>,
    /// A client with one of these headers may read.
    pub readers: Vec<RequiredHeader>,
    /// Whether a client without a valid header may read.
    pub anonymous_reads: bool,
    /// The common names of the certificates that may write; a name may end in `*`. If there is none, all may.
    pub certificate_writers: Vec<String>,
    /// Whether the pages need no header (`--pages=open`). `anonymous_reads` does not open them.
    pub open_pages: bool,
}

impl AccessRules {
    /// Whether the pages ask for a credential.
    pub(crate) fn protects_pages(&self) -> bool {
        !self.open_pages && !self.writers.is_empty()
    }

    fn role_by_header(&self, credential: Credential) -> Role {
        match credential {
            _ if self.writers.is_empty() => Role::Writer,
            Credential::Header(KnownHeader::Writer(_)) => Role::Writer,
            Credential::Header(KnownHeader::Reader(_)) => Role::Reader,
            _ if self.anonymous_reads => Role::Reader,
            _ => Role::Anyone,
        }
    }

    fn role_by_certificate(&self, name: Option<&str>) -> Role {
        let matches = |pattern: &String| match (name, pattern.strip_suffix('*')) {
            (Some(name), Some(prefix)) => name.starts_with(prefix),
            (Some(name), None) => name == pattern,
            (None, _) => false,
        };
        if self.certificate_writers.is_empty() || self.certificate_writers.iter().any(matches) {
            Role::Writer
        } else {
            Role::Reader
        }
    }
}

impl Policy for AccessRules {
    fn role(&self, caller: &Caller, _: &InstanceName) -> Role {
        self.highest_role(caller)
    }

    fn highest_role(&self, caller: &Caller) -> Role {
        match (caller.interface(), caller.credential()) {
            (Interface::Api, Credential::Node) => Role::Writer,
            (Interface::Api, credential) => self
                .role_by_header(credential)
                .min(self.role_by_certificate(caller.certificate_name())),
            (Interface::Pages, Credential::None) if self.protects_pages() => Role::Anyone,
            // Pages change nothing in the cluster.
            (Interface::Pages, _) => Role::Reader,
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
            ("old", Some("ci-7"), Role::Writer),
            ("new", Some("admin"), Role::Writer),
            ("new", Some("admin2"), Role::Reader),
            ("new", None, Role::Reader),
            ("look", Some("admin"), Role::Reader),
            ("wrong", Some("admin"), Role::Anyone),
        ] {
            let caller = Authenticator::new(&rules).client(&key(value), name.map(Into::into));
            assert_eq!(rules.highest_role(&caller), role, "{value} {name:?}");
        }
    }

    #[test]
    fn the_api_and_the_pages_are_opened_by_separate_flags() {
        // The roles of one sender: on the API, and on the pages.
        let roles = |rules: AccessRules, value| {
            let authenticator = Authenticator::new(&rules);
            [authenticator.client(&key(value), None), authenticator.visitor(&key(value), 0)]
                .map(|caller| rules.role(&caller, &InstanceName::default()))
        };
        assert_eq!(roles(AccessRules::default(), "wrong"), [Role::Writer, Role::Reader]);
        assert_eq!(roles(rules(), "wrong"), [Role::Anyone, Role::Anyone]);
        assert_eq!(roles(rules(), "new"), [Role::Writer, Role::Reader]);
        let anonymous_reads = AccessRules { anonymous_reads: true, ..rules() };
        assert_eq!(roles(anonymous_reads, "wrong"), [Role::Reader, Role::Anyone]);
        let open_pages = AccessRules { open_pages: true, ..rules() };
        assert_eq!(roles(open_pages, "wrong"), [Role::Anyone, Role::Reader]);
    }
}
