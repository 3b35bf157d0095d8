//! The URLs, flags and shell fragments from which each tool builds its setup snippet: the
//! configuration that points the tool at this cluster. The `setup` command and the web UI show
//! these snippets.

use bbb_digest::InstanceName;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// How a client reaches the cluster. Its URLs need no quotes in a shell.
#[derive(Clone, Debug)]
pub struct Setup {
    origin: String,
    instance: InstanceName,
    needs_token: bool,
}

impl Setup {
    /// `None` unless `origin` is `http://HOST[:PORT]` or `https://HOST[:PORT]`.
    pub fn new(origin: &str, instance: InstanceName, needs_token: bool) -> Option<Self> {
        let origin = origin.trim_end_matches('/');
        let host = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"))?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
        let is_host = !host.is_empty() && host.bytes().all(is_plain);
        is_host.then(|| Self { origin: origin.to_owned(), instance, needs_token })
    }

    pub(crate) fn origin(&self) -> &str {
        &self.origin
    }

    /// The instance as a path with a leading slash; empty for the default instance.
    pub(crate) fn instance_path(&self) -> String {
        let segments = self.instance.as_str().split('/').filter(|it| !it.is_empty());
        let encode = |segment| match segment {
            // This segment would end the instance name.
            "-" => "/%2D".to_owned(),
            _ => format!("/{}", utf8_percent_encode(segment, ESCAPED)),
        };
        segments.map(encode).collect()
    }

    /// The URL of a tool's cache, without a slash at its end.
    pub(crate) fn url(&self, tool: &str) -> String {
        let end = if self.instance.is_empty() { "" } else { "/-" };
        format!("{}/{tool}{}{end}", self.origin, self.instance_path())
    }

    /// The flags of a client command.
    pub(crate) fn flags(&self) -> String {
        let server = self.origin.replacen("http", "grpc", 1);
        match self.instance.as_str() {
            "" => format!("--server={server}"),
            name => format!("--server={server} '--instance={}'", name.replace('\'', r"'\''")),
        }
    }

    /// Lines for a shell that unset `variables`, with a warning, unless the cache of `tool` can be
    /// used now.
    ///
    /// They change nothing if curl is missing, or if the answer is 404. curl gets the token on
    /// stdin, because other jobs on the machine could see its arguments.
    pub(crate) fn unset_if_unusable(&self, tool: &str, variables: &str) -> String {
        let pipe = self.if_token(r#"echo "x-build-key: ${BBB_TOKEN:-}" | "#);
        let header = self.if_token(" -H @-");
        // sccache and Nx fail if only curl trusts the CA, so curl gets the file that they read.
        let env = if self.origin.starts_with("https:") {
            "CURL_CA_BUNDLE=${SSL_CERT_FILE:-} "
        } else {
            ""
        };
        let url = self.url(tool);
        format!(
            "# The job goes on without a cache that is down or refuses it.
case $({pipe}{env}curl -fgsS -m 10{header} -o /dev/null -w '%{{http_code}}' {url}/) in
  000 | 40[13] | 5*) echo 'warning: building without the remote cache' >&2; unset {variables} ;;
esac
"
        )
    }

    /// `text` if clients need a token, otherwise the empty string. Snippets expect the token in
    /// `BBB_TOKEN`.
    pub(crate) fn if_token(&self, text: &'static str) -> &'static str {
        if self.needs_token { text } else { "" }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn an_origin_is_only_a_scheme_a_host_and_a_port() {
        let url = |origin| Some(Setup::new(origin, InstanceName::default(), false)?.url("nx"));
        assert_eq!(url("https://a.example:1/").unwrap(), "https://a.example:1/nx");
        assert_eq!(url("http://[::1]").unwrap(), "http://[::1]/nx");
        for origin in
            ["a", "grpc://a", "http://", "http://a/b", "http://u@a", "http://a b", "http://$a"]
        {
            assert_eq!(url(origin), None, "{origin}");
        }
    }

    #[test]
    fn a_shell_reads_the_instance_as_it_was_typed() {
        let setup = Setup::new("https://h", "it's $a/b".parse().unwrap(), false).unwrap();
        let line = format!("printf '%s\n' {} {}", setup.flags(), setup.url("nx"));
        let words = Command::new("sh").args(["-c", &line]).output().unwrap().stdout;
        assert_eq!(
            String::from_utf8(words).unwrap(),
            "--server=grpcs://h\n--instance=it's $a/b\nhttps://h/nx/it%27s%20%24a/b/-\n"
        );
    }
}
