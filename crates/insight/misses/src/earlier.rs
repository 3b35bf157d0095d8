//! Searches the row index for the baselines of a build's cache misses: earlier requests for the
//! same action digest, and earlier versions of the action ([`ActionIdentity`]).
//!
//! Builds of the same user and branch are preferred, so that a diff shows the user's own edits and
//! not someone else's. If there are such builds, only the latest rows of all others are searched,
//! so that an explanation costs the same in a large company.
//!
//! Projects can have equal labels and output paths. So two builds that name no repository are
//! compared only if their workspace folders have the same name, or one name is not known.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bbb_row_index::{ActionSearch, BuildFilter, LookupKey, RowIndex, SearchedBuilds};
use bbb_rows::{
    ActionRow, Baseline, InvocationRow, Outcome, Timestamp, spelling::DEFAULT_BRANCHES,
};

use crate::{
    Result,
    request::{ActionIdentity, Interner, MatchKey, Request, Requests, hash},
};

/// How many of the latest builds of a user, and of a branch, are searched.
const MAX_BUILDS: usize = 100;
/// How many of its latest versions an action is compared with if no related build has one.
const MAX_FALLBACK_VERSIONS: usize = 8;

/// The earlier requests for the misses of one build.
#[derive(Default)]
pub(crate) struct EarlierRequests {
    /// The latest request with a result in another build, by [`digest_key`].
    same: HashMap<MatchKey, Request>,
    /// By [`ActionIdentity::exact`], in order of preference.
    versions: HashMap<MatchKey, Vec<Request>>,
    /// The identities ([`ActionIdentity::exact`]) with versions that may be another project's.
    passed_over: HashSet<MatchKey>,
    /// The requests of the build itself, by [`digest_key`] and by [`ActionIdentity::exact`].
    own: HashMap<MatchKey, Vec<Request>>,
    /// The builds that share the user or the branch, or are of the main branch.
    related: HashMap<String, RelatedBuild>,
    /// Whether the build names its user or branch.
    has_origin: bool,
    /// Whether a search stopped before the oldest row.
    pub(crate) is_partial: bool,
    names: Interner,
}

struct RelatedBuild {
    baseline: Baseline,
    origin: OriginHash,
}

/// A hash of a build's user and branch.
#[derive(Clone, Copy, PartialEq, Eq)]
struct OriginHash(u64);

impl EarlierRequests {
    /// Searches all that was recorded before `misses`, which belong to `build`.
    pub(crate) async fn in_history(
        index: &RowIndex,
        build: &InvocationRow,
        misses: &[&Request],
    ) -> Result<Self> {
        let mut earlier = Self::default();
        let Some(until) = misses.iter().map(|miss| miss.ts).max() else { return Ok(earlier) };
        earlier.has_origin = !build.user_name.is_empty() || !build.branch.is_empty();
        earlier.related = related_builds(index, build, until).await?;
        let search = SearchScope { index, build, until, scope: Arc::clone(&misses[0].scope) };
        let related = earlier.related_ids(|_| true);
        let others =
            if earlier.related.is_empty() { SearchedBuilds::All } else { SearchedBuilds::Latest };
        for builds in [related.clone(), others.clone()] {
            earlier.find_same(&search, misses, builds).await?;
        }
        for &baseline in Baseline::ALL {
            let builds = earlier.related_ids(|related| related.baseline == baseline);
            earlier.find_versions(&search, misses, builds, ConfigurationMatch::Exact).await?;
        }
        // Another configuration of one's own sources is a better baseline than the same
        // configuration of another user's.
        for builds in [related, others] {
            let lacking =
                misses.iter().copied().filter(|miss| earlier.of_other_builds(miss).is_empty());
            let lacking: Vec<_> = lacking.collect();
            earlier
                .find_versions(&search, &lacking, builds, ConfigurationMatch::AnyConfiguration)
                .await?;
        }
        earlier.is_partial |= index.status().days_to_load > 0;
        earlier.index_repeats(misses);
        Ok(earlier)
    }

    /// Pairs `misses` with their counterparts in one other build.
    pub(crate) fn in_build(other: &Requests, misses: &[&Request]) -> Self {
        let mut by_identity = HashMap::new();
        let mut earlier = Self::default();
        for request in other.0.iter().filter(|request| request.has_result) {
            let identities = request
                .identity
                .iter()
                .flat_map(|identity| [identity.exact, identity.in_any_configuration]);
            by_identity.extend(
                identities.chain([digest_key(request)]).map(|identity| (identity, request)),
            );
        }
        for miss in misses {
            let Some(identity) = miss.identity else { continue };
            let groups = [digest_key(miss), identity.exact, identity.in_any_configuration];
            let counterpart = groups.iter().find_map(|group| by_identity.get(group));
            earlier
                .versions
                .insert(identity.exact, counterpart.into_iter().map(|&it| it.clone()).collect());
        }
        earlier
    }

    /// The last request for the same action that had a result before `miss` ended.
    pub(crate) fn same(&self, miss: &Request) -> Option<&Request> {
        let group = digest_key(miss);
        let own = self.own.get(&group).into_iter().flatten().filter(|own| own.ts < miss.ts);
        own.chain(self.same.get(&group)).max_by_key(|request| request.ts)
    }

    /// The latest other versions of the action, the most closely related first.
    pub(crate) fn versions(&self, miss: &Request) -> Vec<&Request> {
        // Clients without invocation ids have several builds under one id, so the build itself may
        // contain an earlier version.
        let own =
            miss.identity.and_then(|identity| self.own.get(&identity.exact)).into_iter().flatten();
        let own = own.filter(|own| own.ts < miss.started).max_by_key(|own| own.ts);
        let mut versions: Vec<&Request> = Vec::new();
        for version in own.into_iter().chain(self.of_other_builds(miss)) {
            if version.digest != miss.digest
                && versions.iter().all(|it| it.digest != version.digest)
            {
                versions.push(version);
            }
        }
        versions
    }

    /// Whether a version of the action was left out, because it may be another project's.
    pub(crate) fn has_passed_over(&self, miss: &Request) -> bool {
        miss.identity.is_some_and(|identity| self.passed_over.contains(&identity.exact))
    }

    /// How the build of `request` is related to that of `miss`.
    pub(crate) fn baseline(&self, miss: &Request, request: &Request) -> Baseline {
        match self.related.get(&*request.invocation) {
            Some(related) => related.baseline,
            None if !self.has_origin => Baseline::Unknown,
            None if miss.invocation == request.invocation => Baseline::Own,
            None => Baseline::Other,
        }
    }

    /// Whether two builds are one, or are known to be of one user on one branch.
    pub(crate) fn share_origin(&self, one: &str, other: &str) -> bool {
        let origin = |id| self.related.get(id).map(|related| related.origin);
        one == other || (origin(one).is_some() && origin(one) == origin(other))
    }

    fn of_other_builds(&self, miss: &Request) -> &[Request] {
        miss.identity
            .and_then(|identity| self.versions.get(&identity.exact))
            .map_or(&[], Vec::as_slice)
    }

    fn related_ids(&self, is_wanted: impl Fn(&RelatedBuild) -> bool) -> SearchedBuilds {
        let wanted = self.related.iter().filter(|(_, related)| is_wanted(related));
        SearchedBuilds::Named(wanted.map(|(id, _)| id.clone()).collect())
    }

    /// Remembers the misses whose action or identity occurs more than once in the build.
    fn index_repeats(&mut self, misses: &[&Request]) {
        let groups =
            |miss: &Request| [digest_key(miss)].into_iter().chain(miss.identity.map(|it| it.exact));
        let mut counts = HashMap::<MatchKey, usize>::new();
        misses
            .iter()
            .flat_map(|miss| groups(miss))
            .for_each(|it| *counts.entry(it).or_default() += 1);
        for &miss in misses.iter().filter(|miss| miss.has_result && miss.outcome != Outcome::Merged)
        {
            for group in groups(miss).filter(|group| counts[group] > 1) {
                self.own.entry(group).or_default().push(miss.clone());
            }
        }
    }

    /// Finds the latest earlier request with the same action digest for each of `misses`.
    async fn find_same(
        &mut self,
        search: &SearchScope<'_>,
        misses: &[&Request],
        builds: SearchedBuilds,
    ) -> Result<()> {
        let mut keys = HashMap::new();
        let mut time_spans = HashMap::new();
        for miss in misses {
            keys.insert(digest_key(miss), LookupKey::Hash(miss.digest.hex().to_string()));
            time_spans.entry(digest_key(miss)).or_insert((miss.started, miss.ts));
        }
        let group_of = move |row: &ActionRow| {
            let group = MatchKey::of_digest(&row.instance, &row.action);
            let &(started, ended) = time_spans.get(&group)?;
            // A hit during the execution got that execution's result, so a hit counts as earlier
            // only if it precedes the start.
            (row.ts < if row.outcome == Outcome::Hit { started } else { ended }).then_some(group)
        };
        for (group, rows) in self.search(search, keys, group_of, builds, /* per_group */ 1).await? {
            let latest = rows.into_iter().chain(self.same.remove(&group)).max_by_key(|it| it.ts);
            self.same.extend(latest.map(|request| (group, request)));
        }
        Ok(())
    }

    /// Adds the latest versions from `builds`.
    async fn find_versions(
        &mut self,
        search: &SearchScope<'_>,
        misses: &[&Request],
        builds: SearchedBuilds,
        matching: ConfigurationMatch,
    ) -> Result<()> {
        let identities = || misses.iter().filter_map(|miss| Some((miss, miss.identity?)));
        let mut keys = HashMap::new();
        let mut starts = HashMap::new();
        for (miss, identity) in identities() {
            keys.insert(matching.group(identity), miss.identity_key());
            starts.entry(matching.group(identity)).or_insert(miss.started);
        }
        let group_of = move |row: &ActionRow| {
            let group = matching.group(ActionIdentity::of(row)?);
            (row.ts < *starts.get(&group)?).then_some(group)
        };
        let per_group =
            if matching == ConfigurationMatch::Exact { 1 } else { MAX_FALLBACK_VERSIONS };
        let found = self.search(search, keys, group_of, builds, per_group).await?;
        let foreign = search.other_projects(found.values().flatten()).await?;
        let distinct: HashMap<_, _> =
            identities().map(|(_, identity)| (identity.exact, identity)).collect();
        for identity in distinct.into_values() {
            let Some(found) = found.get(&matching.group(identity)) else { continue };
            let (left_out, found): (Vec<_>, Vec<_>) =
                found.iter().partition(|it| foreign.contains(&it.invocation));
            self.passed_over.extend(left_out.first().map(|_| identity.exact));
            let is_exact =
                |it: &&Request| it.identity.is_some_and(|other| other.exact == identity.exact);
            // Versions of another configuration count only if none of the same configuration was
            // found.
            let has_exact = found.iter().any(is_exact);
            let best = found.into_iter().filter(|it| !has_exact || is_exact(it)).cloned();
            self.versions.entry(identity.exact).or_default().extend(best);
        }
        Ok(())
    }

    /// The latest requests of other builds that have a result for this one, for each group.
    async fn search(
        &mut self,
        search: &SearchScope<'_>,
        keys: HashMap<MatchKey, LookupKey>,
        group_of: impl Fn(&ActionRow) -> Option<MatchKey> + Send + Sync + 'static,
        builds: SearchedBuilds,
        per_group: usize,
    ) -> Result<HashMap<MatchKey, Vec<Request>>> {
        let own_id = search.build.invocation.clone();
        let own_scope = Arc::clone(&search.scope);
        let group_of = Arc::new(move |row: &ActionRow| {
            let is_own = !own_id.is_empty() && row.invocation == own_id;
            // A merged request shares its execution with another row.
            let counts = !is_own && row.exit_code.is_some() && row.outcome != Outcome::Merged;
            // The build could not have got a result of another scope.
            let scope = if row.outcome == Outcome::Hit { &row.writer_scope } else { &row.scope };
            let is_visible = scope.is_empty() || **scope == *own_scope;
            group_of(row).filter(|_| counts && is_visible).map(MatchKey::group_id)
        });
        let by_id: HashMap<_, _> = keys.keys().map(|&key| (key.group_id(), key)).collect();
        let keys = keys.into_iter().map(|(key, lookup)| (key.group_id(), lookup)).collect();
        let is_thorough = !matches!(builds, SearchedBuilds::Latest);
        let query = ActionSearch { keys, group_of, builds, before: search.until, per_group };
        let found = search.index.search_actions(query).await?;
        self.is_partial |= found.gave_up && is_thorough;
        let convert = |(id, rows): (u64, Vec<ActionRow>)| {
            (by_id[&id], rows.iter().filter_map(|row| Request::of(row, &mut self.names)).collect())
        };
        Ok(found.groups.into_iter().map(convert).collect())
    }
}

/// What all searches for one build have in common.
struct SearchScope<'a> {
    index: &'a RowIndex,
    build: &'a InvocationRow,
    until: Timestamp,
    /// The scope of the client's credential.
    scope: Arc<str>,
}

impl SearchScope<'_> {
    /// The builds of `requests` that may belong to another project.
    async fn other_projects(
        &self,
        requests: impl Iterator<Item = &Request>,
    ) -> Result<HashSet<Arc<str>>> {
        let folder = &self.build.workspace_folder;
        let mut foreign = HashSet::new();
        if self.build.repo.is_empty() && !folder.is_empty() {
            let ids: HashSet<_> = requests.map(|request| Arc::clone(&request.invocation)).collect();
            for id in ids {
                let other = self.index.build(&id).await?;
                if other.is_some_and(|other| other.row.may_be_another_project(folder)) {
                    foreign.insert(id);
                }
            }
        }
        Ok(foreign)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConfigurationMatch {
    Exact,
    AnyConfiguration,
}

impl ConfigurationMatch {
    fn group(self, identity: ActionIdentity) -> MatchKey {
        if self == Self::Exact { identity.exact } else { identity.in_any_configuration }
    }
}

fn digest_key(request: &Request) -> MatchKey {
    MatchKey::of_digest(&request.instance, &request.action())
}

async fn related_builds(
    index: &RowIndex,
    build: &InvocationRow,
    until: Timestamp,
) -> Result<HashMap<String, RelatedBuild>> {
    let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    let (user, branch) = (non_empty(&build.user_name), non_empty(&build.branch));
    let mut origins = vec![(user.clone(), branch.clone()), (None, branch.clone()), (user, None)];
    if branch.is_some() {
        origins.extend(DEFAULT_BRANCHES.map(|main| (None, non_empty(main))));
    }
    let mut related = HashMap::new();
    for (user, branch) in origins.into_iter().filter(|scope| *scope != (None, None)) {
        let repo = non_empty(&build.repo);
        let filter = BuildFilter {
            user,
            branch,
            repo,
            until: Some(until),
            without_calls: true,
            ..BuildFilter::default()
        };
        for other in index.builds(&filter, None, MAX_BUILDS).await?.builds {
            // Without a repository, the filter matches the builds of all projects.
            if build.repo.is_empty() && other.row.is_outside_of(&build.workspace_folder) {
                continue;
            }
            let baseline = relation(build, &other.row);
            let origin = OriginHash(hash((&other.row.user_name, &other.row.branch)));
            related.insert(other.row.invocation, RelatedBuild { baseline, origin });
        }
    }
    related.remove(&build.invocation);
    Ok(related)
}

fn relation(build: &InvocationRow, other: &InvocationRow) -> Baseline {
    let same_user = build.user_name.eq_ignore_ascii_case(&other.user_name);
    let same_branch = build.branch.eq_ignore_ascii_case(&other.branch);
    match (same_user, same_branch) {
        (true, true) => Baseline::Own,
        (false, true) => Baseline::Branch,
        _ if DEFAULT_BRANCHES.contains(&&*other.branch) => Baseline::Main,
        (true, false) => Baseline::User,
        (false, false) => Baseline::Other,
    }
}
