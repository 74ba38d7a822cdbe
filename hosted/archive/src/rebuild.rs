//! Rebuilding a lost volume from its archive. The files come back offline.
//!
//! # Invariants
//!
//! * The volume is not changed before the whole chain has been read and checked.
//! * Only root can enter the tree until it is complete: the root's attributes come last.
//! * Progress is recorded after each catalog. Repeating the step in progress does no harm.
//! * Quota limits are set after the last inode is created, so they refuse none.
//! * No agent starts while the rebuild's attribute exists.

mod attributes;
pub(crate) mod choice;
pub(crate) mod create;
pub(crate) mod plan;
mod time;

use crate::adoption;
use crate::catalog::{Catalog, Entry, Header};
use crate::error::{During, Error, Result};
use crate::history::{self, Horizon};
use crate::mounted::{Call, Mounted};
use crate::names::{self, Hash, Serial};
use crate::objects;
use crate::owner::Owner;
use crate::parallel;
use crate::report::log;
use crate::state::{self, REBUILD, State};
use crate::store::Store;
use crate::volume::{LOCK_FILE, Limit, Volume, parse_limit};
pub(crate) use attributes::{flags_of, make_private, set_flags};
use choice::Choice;
use create::Tree;
use indicatif::ProgressBar;
use outrider_api as api;
use outrider_api::quota::place;
use plan::{DISPLACED, Plan, displaced_name, is_uncopied};
use serde::{Deserialize, Serialize};

pub(crate) const LACKS_QUOTAS: &str = "the quota limits and projects are left out; to get them, \
    rebuild into a volume from outrider mkfs -O quotas";

#[derive(Debug, clap::Args)]
#[group(id = "rebuild")]
pub(crate) struct Options {
    #[command(flatten)]
    choice: Choice,
    /// Leave the archive to its present volume, as for a rehearsal. An agent of the rebuilt volume
    /// then only stages.
    #[arg(long)]
    keep_owner: bool,
    /// Create this many files at a time.
    #[arg(long, value_name = "NR", default_value = "4")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Rebuilt {
    pub(crate) catalog: Serial,
    pub(crate) time_ms: u64,
    pub(crate) directories: u64,
    /// All other inodes.
    pub(crate) files: u64,
    pub(crate) offline_bytes: u64,
    /// Files that have their last archived content, not their last.
    pub(crate) outdated: u64,
    /// Files that are missing because they were never copied.
    pub(crate) uncopied: u64,
    pub(crate) displaced: u64,
    /// Inodes that the volume has refused, in whole or in part.
    pub(crate) failed: u64,
    /// The archive has quota limits or projects, but the volume lacks that feature.
    pub(crate) lacks_quotas: bool,
    pub(crate) skipped_catalogs: Vec<Serial>,
    /// Sentences about quota limits, and about the files in `lost+found`.
    pub(crate) remarks: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Progress {
    head: Serial,
    hash: Hash,
    keep_owner: bool,
    /// The volume had quotas when the rebuild began.
    #[serde(default)]
    has_quotas: bool,
    /// The catalogs whose files exist.
    done: usize,
    failed: u64,
}

pub(crate) fn rebuild(
    volume: &Mounted,
    store: &dyn Store,
    options: &Options,
    bar: &ProgressBar,
) -> Result<Rebuilt> {
    let resumed: Option<Progress> = state::read(volume, REBUILD)?;
    options.choice.prepare(store);
    let head = choose_head(volume, store, options, resumed.as_ref())?;
    bar.set_message("reading catalogs");
    let mut plan = Plan::new(store, &head, bar)?;
    let skipped_catalogs = options.choice.skipped(store);
    // The head does not determine a chain with gaps.
    let hash = match skipped_catalogs.iter().any(|name| *name <= head.name) {
        true => Hash::of(&names::json(&plan.catalogs)),
        false => plan.catalogs[0].1,
    };
    let keep_owner = options.keep_owner;
    let has_quotas = volume.api.identity().call("identify the volume")?.has_quotas;
    let begun = Progress { head: head.name, hash, keep_owner, has_quotas, done: 0, failed: 0 };
    let mut progress = resumed.unwrap_or(begun);
    if progress.hash != hash {
        let text = "the rebuild began with another target; specify that, or use a new volume";
        return Err(Error::Refused(text.into()));
    }
    state::write(volume, REBUILD, &progress)?;
    take_over(volume, store, &head, keep_owner || progress.keep_owner)?;
    bar.set_message("creating");
    bar.set_position(0);
    bar.set_length(plan.inodes);
    let mut tree = Tree::at_root(volume, store, displaced_name(&head))?;
    let mut rebuilt = Rebuilt {
        catalog: head.name,
        time_ms: head.time_ms,
        skipped_catalogs,
        ..Rebuilt::default()
    };
    let limits = plan.limits.take().unwrap_or_default();
    let has_quotas = progress.has_quotas;
    if has_quotas {
        tree.keep_projects(plan.root.as_ref().map_or(0, |root| root.project))?;
    }
    rebuilt.lacks_quotas = !has_quotas && (plan.has_projects || !limits.is_empty());
    if rebuilt.lacks_quotas {
        log(LACKS_QUOTAS);
    }
    let directories = std::mem::take(&mut plan.directories);
    let path = plan::paths(&directories, displaced_name(&head));
    for entry in &directories {
        tree.make_directory(entry)?;
        rebuilt.directories += 1;
        rebuilt.displaced += u64::from(entry.links[0].0 == DISPLACED);
        bar.inc(1);
    }
    let threads = options.threads.into();
    for index in 0..plan.catalogs.len() {
        let files = plan.files(store, index)?;
        files.iter().for_each(|entry| rebuilt.count(entry, &path));
        if index < progress.done || files.is_empty() {
            bar.inc(files.len() as u64);
            continue;
        }
        let failed = parallel::map(threads, &files, |entry| {
            bar.inc(1);
            let made = if is_uncopied(entry) { Ok(()) } else { tree.make_file(entry) };
            count_refusal(made, || path(entry))
        })?;
        (progress.done, progress.failed) =
            (index + 1, progress.failed + failed.iter().sum::<u64>());
        volume.sync()?;
        state::write(volume, REBUILD, &progress)?;
    }
    volume.sync()?;
    if has_quotas {
        set_limits(volume, &tree, &limits)?;
    }
    let finish = |entry: &Entry| count_refusal(tree.finish_directory(entry), || path(entry));
    let failed: u64 = parallel::map(threads, &directories, finish)?.iter().sum();
    rebuilt.failed = progress.failed + failed + plan.root.as_ref().map_or(Ok(0), finish)?;
    volume.sync()?;
    volume.remove_xattr(volume.lock_file(), REBUILD)?;
    volume.sync().map(|()| rebuilt)
}

fn set_limits(volume: &Mounted, tree: &Tree<'_>, limits: &[Limit]) -> Result<()> {
    let old: Vec<_> = limits.iter().filter_map(parse_limit).collect();
    let new = place::renumber(&old, |top| api::Ino(tree.number(top.0)));
    volume.api.set_limits(&new).call("set the quota limits")
}

/// Ties a new volume to the archive of `head`, and makes it the owner unless told otherwise.
pub(crate) fn take_over(
    volume: &dyn Volume,
    store: &dyn Store,
    head: &Header,
    keep_owner: bool,
) -> Result<()> {
    let (term, _) = adoption::claim_term(volume, store)?;
    term.commit(volume, &State { archive: Some(head.archive.clone()), ..State::default() })?;
    if !keep_owner {
        // Until the volume has catalogs, another rebuild has the same choice.
        let current = history::current_if_valid(store)?.map_or(head.name, |current| current.name);
        let owner = Owner::new(head.archive.clone(), volume);
        Owner { term: term.0, head: Some(current), ..owner }.write(store)?;
        Horizon::add_bad_catalogs(store)?;
        // The last owner may have been pruning.
        Horizon::read(store)?.check(head)?;
    }
    Ok(())
}

fn choose_head(
    volume: &Mounted,
    store: &dyn Store,
    options: &Options,
    resumed: Option<&Progress>,
) -> Result<Header> {
    let begun = resumed.map(|progress| progress.head);
    match begun {
        Some(head) if options.choice.is_given() && options.choice.head(store)?.name != head => {
            return Err(Error::Refused(format!(
                "the rebuild began with --catalog {head}; use that, or a new volume"
            )));
        }
        Some(_) => {}
        None => {
            for entry in std::fs::read_dir(volume.api.path()).during("list the root")? {
                if entry.during("list the root")?.file_name() != LOCK_FILE {
                    return Err(Error::Refused("the volume is not empty; use a new one".into()));
                }
            }
        }
    }
    let head = match begun {
        Some(name) => {
            log(&format!("continuing the rebuild from catalog {name}"));
            Catalog::read(store, name)?.header
        }
        None => options.choice.head(store)?,
    };
    match Owner::read(store) {
        Ok(Some(owner)) if owner.archive != head.archive => {
            Err(Error::object(&head.name.object(), "line 1: it belongs to another archive"))
        }
        Ok(None) if options.keep_owner => Err(objects::no_owner()),
        // A lost or corrupt owner is written again.
        Err(Error::Object { .. }) if !options.keep_owner => Ok(head),
        result => result.map(|_| head),
    }
}

impl Rebuilt {
    pub(crate) fn count(&mut self, entry: &Entry, path: &dyn Fn(&Entry) -> String) {
        if is_uncopied(entry) {
            self.uncopied += 1;
            return log(&format!("{}: missing, because it was never copied", path(entry)));
        }
        if entry.outdated {
            self.outdated += 1;
            log(&format!(
                "{}: has the content of its last copy, which is older, so only user {} may use it",
                path(entry),
                entry.uid
            ));
        }
        self.files += 1;
        self.offline_bytes =
            self.offline_bytes.saturating_add(entry.copy.as_ref().map_or(0, |copy| copy.bytes));
        self.displaced += u64::from(entry.links[0].0 == DISPLACED);
    }
}

/// Logs and counts an error that a repetition would meet again. Any other ends the rebuild.
pub(crate) fn count_refusal(result: Result<()>, path: impl Fn() -> String) -> Result<u64> {
    match result {
        Err(error)
            if attributes::is_refusal(&error)
                || matches!(error, Error::Object { .. } | Error::Refused(_)) =>
        {
            log(&format!("{}: {error}", path()));
            Ok(1)
        }
        result => result.map(|()| 0),
    }
}
