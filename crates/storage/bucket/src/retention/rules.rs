//! Parses a bucket's S3 lifecycle and versioning configuration, and reports rules that would delete
//! cache data in use, or keep deleted data for ever. Sends no request.

use bbb_bucket_client::BucketSettings;
use bbb_bucket_layout::{
    format::{Format, VERSION_NAME},
    keys::ObjectKeys,
};
use quick_xml::{Reader, events::Event};
use serde::{Deserialize, de::DeserializeOwned};

use crate::{RetentionFinding, RetentionKind};

/// Objects of these storage classes cannot be read until they are restored.
const ARCHIVE_CLASSES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

/// The folders below `meta` whose old objects nothing relies on.
const DISPOSABLE: [&str; 4] = ["quarantine", "probe", "aside", "journal"];

/// How much of a rule's name is quoted.
const MAX_NAME_CHARS: usize = 60;

const REMOVE_RULE: &str =
    "Remove the rule, or limit it to other prefixes; --expire_after deletes what is unused.";

#[derive(Default, Deserialize)]
struct Lifecycle {
    #[serde(rename = "Rule", default)]
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Rule {
    #[serde(rename = "ID")]
    name: Option<String>,
    status: String,
    /// The older form of `filter`.
    prefix: Option<String>,
    #[serde(default)]
    filter: Filter,
    expiration: Option<LifecycleAction>,
    #[serde(default)]
    transition: Vec<LifecycleAction>,
    noncurrent_version_expiration: Option<NoncurrentExpiration>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Filter {
    prefix: Option<String>,
    #[serde(default)]
    tag: Vec<Tag>,
    object_size_greater_than: Option<u64>,
    object_size_less_than: Option<u64>,
    and: Option<Box<Filter>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tag {
    key: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LifecycleAction {
    days: Option<u32>,
    date: Option<String>,
    storage_class: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NoncurrentExpiration {
    newer_noncurrent_versions: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Versioning {
    status: Option<String>,
}

/// Returns the findings, hazards first. Each setting is the server's XML, or the reason why there
/// is none.
pub(super) fn judge(
    lifecycle: Result<String, String>,
    versioning: Result<String, String>,
    keys: &ObjectKeys,
    settings: &BucketSettings,
) -> Vec<RetentionFinding> {
    let has_limit = settings.expire_after.is_some() || settings.limit_bytes.is_some();
    let lifecycle = lifecycle.and_then(|xml| parse::<Lifecycle>(&xml, "LifecycleConfiguration"));
    let versioning =
        versioning.and_then(|xml| parse::<Versioning>(&xml, "VersioningConfiguration"));
    let root = format!("{}/", keys.root());
    let rules = lifecycle.iter().flat_map(|lifecycle| &lifecycle.rules);
    let rules: Vec<&Rule> = rules.filter(|rule| rule.is_enabled_for_untagged()).collect();
    let version_object = rules.iter().find_map(|rule| rule.deletes_version_object(keys));
    let data_root = format!("{}v2/", &root[..root.len() - "v1/".len()]);
    let entries = || {
        [&root, &data_root]
            .into_iter()
            .find_map(|root| rules.iter().find_map(|rule| rule.removes_entries(root)))
    };
    let mut findings = Vec::from_iter(version_object.or_else(entries));
    let is_versioned = versioning.as_ref().is_ok_and(|it| it.status.as_deref() == Some("Enabled"));
    if is_versioned && has_limit && !rules.iter().any(|it| it.frees_versions(&data_root)) {
        findings.push(keeps_versions(lifecycle.is_ok()));
    }
    findings.extend(lifecycle.err().map(|why| RetentionFinding {
        kind: RetentionKind::Unknown,
        what: format!("the bucket's lifecycle rules are unknown: {}", one_line(&why)),
        consequence: "A rule that deletes objects by age would go unnoticed.",
        remedy: "Check the rules yourself. If access is denied, grant s3:GetLifecycleConfiguration.",
    }));
    let versioning_error = versioning.err().filter(|_| has_limit);
    findings.extend(versioning_error.map(|why| RetentionFinding {
        kind: RetentionKind::Unknown,
        what: format!("the bucket's versioning is unknown: {}", one_line(&why)),
        consequence: "If it is on, expired objects keep their space and their cost.",
        remedy: "Grant s3:GetBucketVersioning, or check yourself that it is off.",
    }));
    findings
}

fn keeps_versions(knows_rules: bool) -> RetentionFinding {
    let rules = if knows_rules { "no lifecycle rule deletes" } else { "no known rule deletes" };
    RetentionFinding {
        kind: RetentionKind::Versioning,
        what: format!("the bucket has versioning, and {rules} all noncurrent versions"),
        consequence: "What --expire_after or --bucket_size deletes keeps its space, so the bucket grows for ever.",
        remedy: "Add a rule with NoncurrentVersionExpiration after 1 day, or use a bucket without versioning.",
    }
}

impl Rule {
    /// The nodes' objects have no tags, so a rule that filters by tag never applies to them.
    fn is_enabled_for_untagged(&self) -> bool {
        let has_key = |tag: &Tag| tag.key.as_ref().is_some_and(|key| !key.is_empty());
        self.status == "Enabled" && !self.filters().any(|filter| filter.tag.iter().any(has_key))
    }

    /// The finding if the rule deletes `meta/version`.
    fn deletes_version_object(&self, keys: &ObjectKeys) -> Option<RetentionFinding> {
        let when = self.expiration.as_ref()?.when()?;
        let key = keys.meta(VERSION_NAME);
        let (above, below) = self.size_bounds();
        let size_bytes = Format::Two.text().len() as u64;
        let applies = key.as_ref().starts_with(self.key_prefix())
            && above < size_bytes
            && below.is_none_or(|below| size_bytes < below);
        applies.then(|| RetentionFinding {
            kind: RetentionKind::LifecycleRule,
            what: format!("{} deletes the bucket's own marks, such as {key}, {when}", self.title()),
            consequence: "Blobs in use are lost with them, and builds that run then can fail.",
            remedy: REMOVE_RULE,
        })
    }

    /// The finding if the rule deletes or archives cache data below `root`. No object is ever
    /// renewed, so a rule for any age reaches data that is in use.
    fn removes_entries(&self, root: &str) -> Option<RetentionFinding> {
        let prefix = self.key_prefix();
        let is_disposable = |folder| prefix.starts_with(&format!("{root}meta/{folder}"));
        if !(root.starts_with(prefix) || prefix.starts_with(root))
            || DISPOSABLE.into_iter().any(is_disposable)
        {
            return None;
        }
        let archives = self.transition.iter().filter(|action| {
            action.storage_class.as_deref().is_some_and(|class| ARCHIVE_CLASSES.contains(&class))
        });
        let deletes = self.expiration.iter().map(|action| ("deletes", action));
        let (verb, when) = deletes
            .chain(archives.map(|action| ("archives", action)))
            .find_map(|(verb, action)| Some((verb, action.when()?)))?;
        Some(RetentionFinding {
            kind: RetentionKind::LifecycleRule,
            what: format!("{} {verb} objects of the cache {when}", self.title()),
            consequence: "Blobs that were reported present become unreadable, and builds that need them fail.",
            remedy: REMOVE_RULE,
        })
    }

    /// Whether the rule deletes every noncurrent version below `root`.
    fn frees_versions(&self, root: &str) -> bool {
        let expiration = self.noncurrent_version_expiration.as_ref();
        expiration.is_some_and(|it| it.newer_noncurrent_versions.unwrap_or(0) == 0)
            && root.starts_with(self.key_prefix())
            && self.size_bounds() == (0, None)
    }

    fn filters(&self) -> impl Iterator<Item = &Filter> {
        [&self.filter].into_iter().chain(self.filter.and.as_deref())
    }

    fn key_prefix(&self) -> &str {
        let prefixes = self.filters().map(|filter| &filter.prefix).chain([&self.prefix]);
        prefixes.flatten().find(|prefix| !prefix.is_empty()).map_or("", String::as_str)
    }

    /// The exclusive bounds of the objects' sizes. Some servers write 0 for no upper bound.
    fn size_bounds(&self) -> (u64, Option<u64>) {
        let above = self.filters().filter_map(|filter| filter.object_size_greater_than).max();
        let below = self.filters().filter_map(|filter| filter.object_size_less_than);
        (above.unwrap_or(0), below.filter(|below| *below > 0).min())
    }

    fn title(&self) -> String {
        match self.name.as_deref().filter(|name| !name.is_empty()) {
            Some(name) => {
                let name: String = name.chars().take(MAX_NAME_CHARS).collect();
                format!("the lifecycle rule '{}'", one_line(&name))
            }
            None => "a lifecycle rule".to_owned(),
        }
    }
}

impl LifecycleAction {
    /// When the action applies, as text for a finding. `None` for an expiration that only removes
    /// delete markers.
    fn when(&self) -> Option<String> {
        // A transition may have 0 days. In an expiration, that stands for no value.
        match (self.days, self.date.as_deref().filter(|date| !date.is_empty())) {
            (Some(1), _) => Some("after 1 day".to_owned()),
            (Some(days @ 2..), _) => Some(format!("after {days} days")),
            (_, Some(date)) => Some(format!("from {}", one_line(date))),
            (Some(0), None) if self.storage_class.is_some() => Some("at once".to_owned()),
            _ => None,
        }
    }
}

/// Parses a setting whose outer element is `name`. Servers that lack the request may answer with a
/// listing instead.
fn parse<T: DeserializeOwned + Default>(xml: &str, name: &str) -> Result<T, String> {
    if xml.trim().is_empty() {
        return Ok(T::default());
    }
    let mut reader = Reader::from_str(xml);
    let is_expected = loop {
        match reader.read_event() {
            Ok(Event::Start(outer) | Event::Empty(outer)) => {
                break outer.local_name().as_ref().ends_with(name);
            }
            Ok(Event::Eof) | Err(_) => break false,
            Ok(_) => {}
        }
    };
    let parsed = is_expected.then(|| quick_xml::de::from_str(xml).ok()).flatten();
    parsed.ok_or_else(|| format!("the server's answer is not a {name} of S3"))
}

fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ").trim().to_owned()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    const EXPIRY: &str = "<Expiration><Days>7</Days></Expiration>";
    const LATE_EXPIRY: &str = "<Expiration><Days>90</Days></Expiration>";
    const NONCURRENT: &str = "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    const VERSIONED: &str =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

    fn rule(filter: &str, action: &str) -> String {
        format!(
            "<?xml version=\"1.0\"?><LifecycleConfiguration xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
             <Rule><ID>a</ID><Status>Enabled</Status><Filter>{filter}</Filter>{action}</Rule></LifecycleConfiguration>"
        )
    }

    fn settings() -> BucketSettings {
        BucketSettings::new("s3://builds".parse().unwrap())
    }

    fn found(lifecycle: &str, versioning: &str, expire_days: Option<u32>) -> String {
        let [lifecycle, versioning] = [lifecycle, versioning].map(|xml| Ok(xml.to_owned()));
        let expire_after = expire_days.map(|days| Duration::from_hours(24) * days);
        let settings = BucketSettings { expire_after, ..settings() };
        let findings = judge(lifecycle, versioning, &ObjectKeys::new(&"a&b".into()), &settings);
        findings.iter().map(|finding| finding.what.as_str()).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn reports_the_rules_that_reach_the_cache() {
        let large =
            "<And><Prefix>a</Prefix><ObjectSizeGreaterThan>999</ObjectSizeGreaterThan></And>";
        let to = |class| {
            format!("<Transition><Days>0</Days><StorageClass>{class}</StorageClass></Transition>")
        };
        for (xml, expected) in [
            (rule("", EXPIRY), "'a' deletes the bucket's own marks"),
            (rule("<Prefix/>", LATE_EXPIRY), "meta/version, after 90 days"),
            (rule("<Prefix>a&amp;b/</Prefix>", EXPIRY), "own marks"),
            (rule("", "<Expiration><Date>2030-01-01</Date></Expiration>"), "from 2030-01-01"),
            (rule(large, EXPIRY), "deletes objects of the cache after 7 days"),
            (rule(large, LATE_EXPIRY), "deletes objects of the cache after 90 days"),
            (rule("<Prefix>a&amp;b/v2/</Prefix>", EXPIRY), "deletes objects of the cache"),
            (rule("<Prefix>a&amp;b/v1/0</Prefix>", EXPIRY), "deletes objects of the cache"),
            (rule("", &(to("STANDARD_IA") + &to("GLACIER"))), "archives objects of the cache"),
            ("<ListBucketResult></ListBucketResult>".to_owned(), "rules are unknown"),
        ] {
            let found = found(&xml, "", Some(30));
            assert!(found.contains(expected), "{xml}: {found}");
        }
        let abort = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation>\
                     </AbortIncompleteMultipartUpload>";
        let markers =
            "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
        for harmless in [
            String::new(),
            rule("", abort),
            rule("", markers),
            rule("", &to("GLACIER_IR")),
            rule("", EXPIRY).replace("Enabled", "Disabled"),
            rule("", &format!("<Prefix>other/</Prefix>{EXPIRY}")),
            rule("<Prefix>a&amp;bc</Prefix>", EXPIRY),
            rule("<Prefix>a&amp;b/v1/meta/quarantine/</Prefix>", EXPIRY),
            rule("<Tag><Key>k</Key><Value>v</Value></Tag>", EXPIRY),
        ] {
            assert_eq!(found(&harmless, "<VersioningConfiguration/>", Some(30)), "", "{harmless}");
        }
    }

    #[test]
    fn reports_versioning_unless_a_rule_deletes_all_noncurrent_versions() {
        let keeping = "</NoncurrentDays><NewerNoncurrentVersions>2</NewerNoncurrentVersions>";
        for xml in [
            String::new(),
            rule("<Prefix>other/</Prefix>", NONCURRENT),
            rule("", &NONCURRENT.replace("</NoncurrentDays>", keeping)),
        ] {
            assert!(found(&xml, VERSIONED, Some(30)).contains("has versioning"), "{xml}");
        }
        assert_eq!(found(&rule("", NONCURRENT), VERSIONED, Some(30)), "");
        assert_eq!(found("", &VERSIONED.replace("Enabled", "Suspended"), Some(30)), "");
        assert_eq!(found("", VERSIONED, None), "", "nothing expires");
    }

    #[test]
    fn versioning_counts_under_a_size_limit_alone() {
        let settings = BucketSettings { limit_bytes: Some(1 << 40), ..settings() };
        let kinds = |versioning| {
            let keys = ObjectKeys::new(&"a".into());
            let findings = judge(Ok(String::new()), versioning, &keys, &settings);
            findings.iter().map(|finding| finding.kind).collect::<Vec<_>>()
        };
        assert_eq!(kinds(Ok(VERSIONED.to_owned())), [RetentionKind::Versioning]);
        assert_eq!(kinds(Err("denied".to_owned())), [RetentionKind::Unknown]);
        assert_eq!(kinds(Ok(String::new())), []);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn truncated_rules_are_never_approved(cut in 1..rule("", EXPIRY).len()) {
            prop_assert_ne!(found(&rule("", EXPIRY)[..cut], "", Some(30)), "");
        }

        #[test]
        fn any_answer_gives_at_most_one_line(
            text in "(</?(And|Prefix|Tag|Days|Date|ID|Expiration)>|[0-9]{1,12}|&amp;|[<>&\nä])*",
        ) {
            for xml in [rule(&text, EXPIRY), rule("", &text), text] {
                prop_assert!(found(&xml, "", Some(30)).lines().count() <= 1);
            }
        }
    }
}
