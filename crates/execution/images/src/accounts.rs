//! Parses an image's `/etc/passwd` and `/etc/group`, to resolve the property `dockerUser` to ids
//! and a `HOME`, and to add the default accounts that the image lacks.
//!
//! Malformed lines are skipped, and the first of several matching lines counts, as in the C
//! library.

/// The id of the user and of the group that actions have by default.
const BUILD_ID: u32 = 1000;

/// The largest id that Docker accepts.
const MAX_ID: u32 = i32::MAX.cast_unsigned();

/// A home folder of this length or more is ignored, because it cannot be a path (`PATH_MAX`).
const MAX_HOME_BYTES: usize = 4096;

/// The users and groups of an image.
#[derive(Debug)]
pub(crate) struct Accounts {
    users: Vec<Account>,
    groups: Vec<Account>,
}

/// A line of either file.
#[derive(Debug)]
struct Account {
    name: Box<[u8]>,
    id: u32,
    /// A user's primary group.
    group: Option<u32>,
    /// A user's home folder, if it can be the value of a variable.
    home: Option<Box<str>>,
}

impl Accounts {
    pub(crate) fn parse(passwd: &[u8], group: &[u8]) -> Self {
        let users = accounts(passwd).filter(|user| user.group.is_some());
        Self { users: users.collect(), groups: accounts(group).collect() }
    }

    /// Resolves Docker's `USER[:GROUP]` to ids. A number need not be listed; an unlisted user has
    /// group 0.
    pub(crate) fn resolve(&self, spec: &str) -> Result<(u32, u32), String> {
        let (user, group) = spec.split_once(':').unwrap_or((spec, ""));
        let (uid, listed) = find(&self.users, user, "user", "/etc/passwd")?;
        if group.is_empty() {
            return Ok((uid, listed.and_then(|user| user.group).unwrap_or(0)));
        }
        let (gid, _) = find(&self.groups, group, "group", "/etc/group")?;
        Ok((uid, gid))
    }

    /// The image's variables for the user `uid`. As in Docker, `HOME` is the user's home, or `/`,
    /// unless the image sets it.
    pub(crate) fn environment(
        &self,
        uid: u32,
        image: &[(String, String)],
    ) -> Vec<(String, String)> {
        let mut environment = image.to_vec();
        if image.iter().all(|(name, _)| name != "HOME") {
            let user = self.users.iter().find(|user| user.id == uid);
            let home = user.and_then(|user| user.home.as_deref()).unwrap_or("/");
            environment.push(("HOME".to_owned(), home.to_owned()));
        }
        environment
    }

    /// The lines that `/etc/passwd` lacks for root and the default user.
    pub(crate) fn missing_users(&self) -> String {
        let line = |(name, id)| {
            let home = if id == 0 { "/" } else { "/build" };
            format!("{name}:x:{id}:{id}::{home}:/bin/sh\n")
        };
        missing(&self.users).map(line).collect()
    }

    /// The lines that `/etc/group` lacks for root and the default user.
    pub(crate) fn missing_groups(&self) -> String {
        missing(&self.groups).map(|(name, id)| format!("{name}:x:{id}:\n")).collect()
    }
}

fn accounts(file: &[u8]) -> impl Iterator<Item = Account> {
    file.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.trim_ascii().split(|byte| *byte == b':');
        let name = fields.next().filter(|name| !name.is_empty() && !name.starts_with(b"#"))?;
        let id = parse_id(fields.nth(1)?)?;
        let group = fields.next().and_then(parse_id);
        let is_path =
            |home: &&str| (1..MAX_HOME_BYTES).contains(&home.len()) && !home.contains('\0');
        let home = fields.nth(1).and_then(|home| str::from_utf8(home).ok()).filter(is_path);
        Some(Account { name: name.into(), id, group, home: home.map(Box::from) })
    })
}

fn parse_id(text: &[u8]) -> Option<u32> {
    let digits = str::from_utf8(text).ok().filter(|_| text.iter().all(u8::is_ascii_digit))?;
    digits.parse().ok().filter(|id| *id <= MAX_ID)
}

/// The id for a name or number, and its account if one is listed.
fn find<'a>(
    accounts: &'a [Account],
    wanted: &str,
    kind: &str,
    file: &str,
) -> Result<(u32, Option<&'a Account>), String> {
    if wanted.bytes().all(|byte| byte.is_ascii_digit()) {
        let id = parse_id(wanted.as_bytes()).ok_or_else(|| {
            format!("the {kind} must be a name or a number up to {MAX_ID}, not {wanted:?}")
        })?;
        return Ok((id, accounts.iter().find(|account| account.id == id)));
    }
    match accounts.iter().find(|account| *account.name == *wanted.as_bytes()) {
        Some(account) => Ok((account.id, Some(account))),
        None => Err(format!("the image's {file} has no {kind} {wanted:?}")),
    }
}

/// The names and ids to add. A name that the image uses for another id gets the id appended.
fn missing(accounts: &[Account]) -> impl Iterator<Item = (String, u32)> {
    let wanted = [("root", 0), ("build", BUILD_ID)].into_iter();
    wanted.filter(|(_, id)| accounts.iter().all(|account| account.id != *id)).map(|(name, id)| {
        let is_taken = accounts.iter().any(|account| *account.name == *name.as_bytes());
        (if is_taken { format!("{name}{id}") } else { name.to_owned() }, id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_resolve_as_in_docker() {
        let accounts = Accounts::parse(
            b"#ci:x:1:1\nbroken\nci:x:7:8::/:/bin/sh\r\nci:x:9:9",
            b"staff:x:50:ci",
        );
        let cases = [
            ("ci", (7, 8)),
            ("7", (7, 8)),
            ("12", (12, 0)),
            ("ci:staff", (7, 50)),
            ("12:13", (12, 13)),
        ];
        for (spec, ids) in cases {
            assert_eq!(accounts.resolve(spec), Ok(ids), "{spec}");
        }
        for spec in ["broken", "ci:ci", "", "-1", "4294967295"] {
            assert!(accounts.resolve(spec).is_err(), "{spec}");
        }
    }

    #[test]
    fn home_is_that_of_the_user_unless_the_image_sets_it() {
        let passwd = b"ci:x:7:8:CI:/home/ci\r\nb:x:7:8::/b:\nc:x:8:8:::/bin/sh\nd:x:9:9::/\0:";
        let accounts = Accounts::parse(passwd, b"");
        let home = |value: &str| vec![("HOME".to_owned(), value.to_owned())];
        for (uid, expected) in [(7, "/home/ci"), (8, "/"), (9, "/"), (10, "/")] {
            assert_eq!(accounts.environment(uid, &[]), home(expected), "{uid}");
        }
        assert_eq!(accounts.environment(7, &home("/own")), home("/own"));
    }
}
