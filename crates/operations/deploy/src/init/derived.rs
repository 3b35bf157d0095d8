//! The files of a cluster's folder that follow from its settings and its machines: the unit, and
//! the configurations of Prometheus and of the load balancers. `init` writes them, and `deploy`
//! keeps them current.

use bbb_flags::{Flags, ServiceNeeds};

use super::{
    certificates::{CA, CERTIFICATE, KEY},
    service, with_port,
};

pub(crate) const UNIT: &str = "buildbuildbuild.service";
pub(crate) const METRICS_TOKEN: &str = "metrics.token";
/// Is in each of these files until the user takes the file over.
pub(crate) const MARK: &str =
    "# deploy rewrites this file. To keep your own changes, remove this line.";

pub(super) const HAPROXY_KEYS: &str = "haproxy.pem";

const ALERTS: &str = include_str!("../../../../../monitoring/alerts.yml");
const HAPROXY: &str = include_str!("../../../../../packaging/proxies/haproxy.cfg");
const NGINX: &str = include_str!("../../../../../packaging/proxies/nginx.conf");

/// What the files follow from.
pub(crate) struct Site<'a> {
    pub flags: &'a Flags,
    pub needs: &'a ServiceNeeds,
    /// The names or addresses of the nodes.
    pub hosts: Vec<String>,
    /// A name in the nodes' certificate, if that is from the folder's CA.
    pub(crate) tls_name: Option<&'a str>,
    /// That certificate followed by its key, as HAProxy needs them.
    pub(crate) certificate_and_key: String,
}

impl Site<'_> {
    /// The names and texts of the files. Their paths are relative to the folder.
    pub(crate) fn files(&self) -> anyhow::Result<Vec<(&'static str, String)>> {
        let program = std::env::current_exe()?;
        let mut files = vec![
            (UNIT, service::unit(&program, self.needs)),
            ("prometheus.yml", self.prometheus()),
            ("alerts.yml", ALERTS.to_owned()),
        ];
        // A balancer that ends TLS would hide the clients' certificates from the nodes.
        let is_balanced = self.flags.bucket.is_some() && self.flags.tls_client_ca.is_none();
        if let Some(name) = self.tls_name.filter(|_| is_balanced) {
            files.push(("haproxy.cfg", self.haproxy(name)));
            files.push((HAPROXY_KEYS, self.certificate_and_key.clone()));
            files.push(("nginx.conf", self.nginx(name)));
        }
        for (_, text) in &mut files {
            text.insert_str(0, &format!("{MARK}\n"));
        }
        Ok(files)
    }

    fn prometheus(&self) -> String {
        let flags = self.flags;
        let scheme = if flags.tls_cert.is_some() { "https" } else { "http" };
        let mut job = vec!["job_name: buildbuildbuild".to_owned(), format!("scheme: {scheme}")];
        let mut tls =
            Vec::from_iter(self.tls_name.map(|it| format!("ca_file: {CA}, server_name: \"{it}\"")));
        if flags.tls_client_ca.is_some() {
            tls.push("cert_file: client.pem, key_file: client.key".to_owned());
        }
        if !tls.is_empty() {
            job.push(format!("tls_config: {{{}}}", tls.join(", ")));
        }
        if ["required_header", "policy"].iter().any(|name| flags.sources.find(name).is_some()) {
            job.push(format!("authorization: {{credentials_file: {METRICS_TOKEN}}}"));
        }
        let targets = Vec::from_iter(self.hosts.iter().map(|it| with_port(it, self.needs.port)));
        job.push(format!("static_configs:\n      - targets: {targets:?}"));
        format!("rule_files: [alerts.yml]\nscrape_configs:\n  - {}\n", job.join("\n    "))
    }

    fn haproxy(&self, tls_name: &str) -> String {
        let paths = "global\n    # Paths are relative to this file.\n    default-path config\n";
        let text = self.proxy(HAPROXY, tls_name).replace("global\n", paths);
        let text = text.replace(&format!("crt {CERTIFICATE}"), &format!("crt {HAPROXY_KEYS}"));
        let text = text.replace(":443", &format!(":{}", self.needs.port));
        let text = text.replace("    default-server ", "    default-server init-addr libc,none ");
        format!("# For HAProxy 2.6 or newer: haproxy -f haproxy.cfg\n{text}")
    }

    fn nginx(&self, tls_name: &str) -> String {
        let text = self
            .proxy(NGINX, tls_name)
            .replace(&format!("_key {CERTIFICATE}"), &format!("_key {KEY}"))
            .replace("listen 443", &format!("listen {}", self.needs.port))
            .replace("grpc://", "grpcs://")
            .replace("http://", "https://");
        let indented = |line: &str| format!("    {line}").trim_end().to_owned() + "\n";
        format!(
            "# For nginx 1.22 or newer: nginx -c $PWD/nginx.conf\n\nworker_processes auto;\n\
             worker_rlimit_nofile 16384;\nevents {{ worker_connections 8192; }}\n\n\
             http {{\n    access_log off;\n{}}}\n",
            text.lines().map(indented).collect::<String>()
        )
    }

    /// An example of `packaging/proxies` with these nodes, and with its lines for nodes with TLS.
    fn proxy(&self, example: &str, tls_name: &str) -> String {
        let mut text = String::new();
        for line in example.lines().skip(1) {
            let is_left_out = ["10.0.0.", "proto h2", "# If the nodes have", "# The file holds"]
                .iter()
                .any(|words| line.contains(words));
            if line.contains("10.0.0.1:1234") {
                for host in &self.hosts {
                    let address = with_port(host, self.needs.port);
                    text += &line.replace("node-1", host).replace("10.0.0.1:1234", &address);
                    text += "\n";
                }
            } else if line.contains("builds-ca.pem") {
                text += &(line.replacen('#', "", 1) + "\n");
            } else if !is_left_out {
                text += &format!("{line}\n");
            }
        }
        text.replace("/etc/ssl/private/builds.pem", CERTIFICATE)
            .replace("/etc/ssl/builds-ca.pem", CA)
            .replace("verifyhost builds.example.com", &format!("verifyhost {tls_name}"))
            .replace("_name builds.example.com", &format!("_name {tls_name}"))
    }
}
