//! Checks that everything the documents refer to exists: pages, headings, files, tests, mutants,
//! scripts and scenarios.

use super::root;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

/// The documents that cite tests as evidence. The first two are tables with one claim a row.
const DOCUMENTS: &[&str] = &[
    "docs/internals/testing/scoutfs-behaviours.md",
    "docs/internals/testing/pitfalls.md",
    "docs/internals/proofs/README.md",
    "docs/internals/proofs/commits.md",
    "docs/internals/proofs/leases.md",
    "docs/internals/proofs/locks.md",
    "docs/internals/proofs/sessions.md",
    "docs/internals/proofs/space.md",
];

/// The module that lists all mutants.
const MUTANTS: &str = "core/src/mutant/list";

fn read(document: &str) -> String {
    std::fs::read_to_string(root().join(document)).unwrap()
}

/// A source file's path and text.
pub(super) struct Source {
    pub(super) path: String,
    pub(super) text: String,
}

impl Source {
    /// Whether it has this test, in these modules.
    fn has(&self, modules: &str, test: &str) -> bool {
        let is_in = |module: &str| {
            module.is_empty()
                || self.path.split(['/', '.']).any(|part| part == module)
                || self.text.contains(&format!("mod {module} {{"))
        };
        let name = format!("fn {test}(");
        let is_test = self.text.match_indices(&name).any(|(at, _)| {
            let before = self.text[..at].lines().rev().take(4);
            before.into_iter().any(|line| line.trim() == "#[test]")
        });
        is_test && modules.split("::").all(is_in)
    }
}

/// All sources of the workspace.
pub(super) fn sources() -> Vec<Source> {
    let mut found = Vec::new();
    for part in ["core", "hal", "hosted", "unikernel", "tests", "xtask"] {
        collect(&root().join(part), &mut found);
    }
    found
}

fn collect(at: &Path, found: &mut Vec<Source>) {
    for entry in std::fs::read_dir(at).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
            collect(&path, found);
        } else if path.extension().is_some_and(|end| end == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let path = path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned();
            found.push(Source { path, text });
        }
    }
}

/// Each span between a pair of `mark`s, in order, with the text before it.
fn quoted(text: &str, mark: char) -> impl Iterator<Item = (&str, &str)> {
    let mut parts = text.split(mark);
    std::iter::from_fn(move || Some((parts.next()?, parts.next()?)))
}

/// Splits a word into modules and name, if it looks like a test name: four or more words.
fn as_test(word: &str) -> Option<(&str, &str)> {
    let (modules, name) = word.rsplit_once("::").unwrap_or(("", word));
    let plain = name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'));
    (plain && name.matches('_').count() >= 3).then_some((modules, name))
}

/// Whether the simulator defines a `Scenario` or a `Script` with this name. The name is the first
/// field of both.
fn is_defined(kind: &str, name: &str, sources: &[Source]) -> bool {
    let field = format!("name: \"{name}\",");
    let scenarios = sources.iter().filter(|at| at.path.starts_with("tests/src/scenario/"));
    let start = format!("{kind} {{");
    let mut values = scenarios.flat_map(|at| at.text.split(&start).skip(1));
    values.any(|fields| fields.trim_start().starts_with(&field))
}

/// Whether a backquoted reference exists. A test that follows a file must be in that file.
fn exists(file: Option<&str>, word: &str, sources: &[Source]) -> bool {
    if let Some(mutant) = word.strip_prefix("Mutant::") {
        let declaration = format!("    {mutant},\n");
        return sources
            .iter()
            .any(|at| at.path.starts_with(MUTANTS) && at.text.contains(&declaration));
    }
    if word.ends_with(".rs") || word.ends_with(".md") {
        return ["", "core", "tests", "tests/tests", "docs/internals"]
            .iter()
            .any(|at| root().join(at).join(word).exists());
    }
    let Some((modules, test)) = as_test(word) else { return true };
    let mut places = sources.iter().filter(|at| file.is_none_or(|file| at.path.ends_with(file)));
    places.any(|at| at.has(modules, test))
}

/// The references in a line that do not exist.
fn missing<'a>(line: &'a str, sources: &[Source]) -> Vec<&'a str> {
    let mut found = Vec::new();
    let mut file = None;
    for (before, word) in quoted(line, '`') {
        let is_scenario = before.ends_with("scenario ") || before.ends_with("scenarios ");
        if is_scenario && !is_defined("Scenario", word, sources)
            || !exists(file.filter(|_| before == ": "), word, sources)
        {
            found.push(word);
        }
        file = Some(word).filter(|word| word.ends_with(".rs"));
    }
    let cited = quoted(line, '"').filter(|(before, _)| before.ends_with("script "));
    let cited = cited.map(|(_, script)| script);
    found.extend(cited.filter(|name| !is_defined("Script", name, sources)));
    found
}

#[test]
fn references_in_documents_exist() {
    let sources = sources();
    let mut named = 0;
    for document in DOCUMENTS {
        let text = read(document);
        let tests = text.lines().flat_map(|line| quoted(line, '`'));
        named += tests.filter(|(_, word)| as_test(word).is_some()).count();
        let missing: Vec<_> = text.lines().flat_map(|line| missing(line, &sources)).collect();
        assert!(missing.is_empty(), "{document}: {missing:#?}");
    }
    assert!(named > 150, "{named} tests");
}

#[test]
fn missing_references_are_reported() {
    let sources = sources();
    for line in [
        "by `test_that_does_not_exist`",
        "by `quorum::tests::mount_unmount_and_remount`",
        "by `tests/tests/simulated/cluster/server.rs`: `mount_unmount_and_remount`",
        "by `Mutant::Missing`",
        "in `tests/tests/nothing.rs`",
        "in the scenario `nothing`",
        "the script \"does not exist\"",
    ] {
        assert_eq!(missing(line, &sources).len(), 1, "{line}");
    }
    assert!(
        missing("`tests/tests/simulated/cluster/mount.rs`: `mount_unmount_and_remount`", &sources)
            .is_empty()
    );
}

/// Each row of the tables of behaviours and pitfalls cites its evidence.
#[test]
fn each_behaviour_and_pitfall_cites_evidence() {
    for document in &DOCUMENTS[..2] {
        let text = read(document);
        let is_row = |line: &&str| line.starts_with("| S") || line.starts_with("| T");
        let rows: Vec<_> = text.lines().filter(is_row).collect();
        assert!(rows.len() > 30, "{document}: {}", rows.len());
        for row in rows {
            let shown = row.trim_end_matches(" |").rsplit(" | ").next().unwrap();
            let named = quoted(shown, '`').any(|(_, word)| {
                as_test(word).is_some() || word.starts_with("Mutant::") || word.ends_with(".rs")
            });
            assert!(named || shown.starts_with("none: "), "{document}: {row}");
        }
    }
}

/// The project's files and directories, relative to its root. Directories end with a slash.
fn files() -> BTreeSet<String> {
    let (mut found, mut dirs) = (BTreeSet::new(), vec![root()]);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let entry = entry.unwrap();
            if ["target", ".git"].iter().any(|name| entry.file_name() == *name) {
                continue;
            }
            let path = entry.path();
            let mut name = path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned();
            if path.is_dir() {
                name.push('/');
                dirs.push(path);
            }
            found.insert(name);
        }
    }
    found
}

/// A document without its fenced code blocks.
fn prose(text: &str) -> String {
    let mut is_code = false;
    let is_prose = |line: &&str| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !(is_code || is_fence)
    };
    text.lines().filter(is_prose).flat_map(|line| [line, "\n"]).collect()
}

/// The targets of a text's links.
fn links(text: &str) -> Vec<&str> {
    let after = text.split("](").skip(1);
    after.map(|rest| rest.split_once(')').map_or(rest, |(target, _)| target)).collect()
}

/// The anchors of a text's headings, as GitHub generates them.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut times = BTreeMap::<String, u32>::new();
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = words.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        let anchor: String = kept.map(|c| if c == ' ' { '-' } else { c }).collect();
        let before = times.entry(anchor.clone()).or_default();
        *before += 1;
        if *before > 1 { format!("{anchor}-{}", *before - 1) } else { anchor }
    };
    headings.map(anchor).collect()
}

/// Resolves a link to a path from the root, unless it leaves the project.
fn target(document: &str, link: &str) -> Option<String> {
    let mut path = PathBuf::new();
    for part in Path::new(document).parent()?.join(link).components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => path.pop().then_some(())?,
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(path.to_str()?.to_owned())
}

/// Whether a link's target exists. External links are not checked.
fn link_resolves(document: &str, link: &str, files: &BTreeSet<String>) -> bool {
    if link.starts_with("https://") {
        return true;
    }
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let to = if path.is_empty() { Some(document.to_owned()) } else { target(document, path) };
    let Some(to) = to else { return false };
    match anchor {
        "" => files.contains(&to) || files.contains(&format!("{to}/")),
        anchor => files.contains(&to) && anchors(&prose(&read(&to))).contains(anchor),
    }
}

/// Whether the project has a file of this name, if the word looks like a file name. Any suffix of
/// the path matches.
fn is_file(word: &str, files: &BTreeSet<String>) -> bool {
    let ends = [".md", ".rs", ".sh", ".py", ".toml", ".log", ".ld", ".s"];
    let is_name = word.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
    let is_ours = ends.iter().any(|end| word.len() > end.len() && word.ends_with(end));
    let is_absolute = word.starts_with(['/', '.']);
    !is_name || !is_ours || is_absolute || {
        let end = format!("/{word}");
        files.contains(word) || files.iter().any(|file| file.ends_with(&end))
    }
}

#[test]
fn no_link_is_dead_and_no_file_is_missing() {
    let files = files();
    let documents: Vec<&String> = files.iter().filter(|file| file.ends_with(".md")).collect();
    assert!(documents.len() > 10, "{documents:?}");
    let (mut followed, mut wrong) = (0, Vec::new());
    for document in documents {
        let text = prose(&read(document));
        let links = links(&text);
        followed += links.len();
        let dead = links.into_iter().filter(|link| !link_resolves(document, link, &files));
        let words = text.lines().flat_map(|line| quoted(line, '`')).map(|(_, word)| word);
        let missing = words.filter(|word| !is_file(word, &files));
        wrong.extend(dead.chain(missing).map(|what| format!("{document}: {what}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(followed > 50, "{followed} links");
}

/// The site has only the pages that its table of contents lists, and nothing outside `docs`.
#[test]
fn site_has_every_page_and_every_target_of_a_link() {
    const CONTENTS: &str = "docs/SUMMARY.md";

    let contents = read(CONTENTS);
    let listed: BTreeSet<String> =
        links(&contents).into_iter().filter_map(|link| target(CONTENTS, link)).collect();
    let files = files();
    let pages = files.iter().filter(|file| file.starts_with("docs/") && file.ends_with(".md"));

    for page in pages.filter(|page| page.as_str() != CONTENTS) {
        assert!(listed.contains(page), "{CONTENTS} lacks {page}");

        let text = prose(&read(page));
        let paths = links(&text).into_iter().filter_map(|link| link.split('#').next());
        for path in paths.filter(|path| !path.is_empty() && !path.starts_with("https://")) {
            let to = target(page, path).unwrap_or_default();
            let is_copied = to.starts_with("docs/") && !to.ends_with(".md") && files.contains(&to);
            assert!(listed.contains(&to) || is_copied, "{page}: {path} is not on the site");
        }
    }
}

#[test]
fn dead_links_are_reported() {
    let files = files();
    let from = "docs/start.md";
    for link in
        ["start.md", "../README.md", "reference/", "#clean-up", "reference/check.md#findings"]
    {
        assert!(link_resolves(from, link, &files), "{link}");
    }
    for link in ["Cargo.toml", "../../x", "/etc", "#nowhere", "start.md#nowhere", "reference#times"]
    {
        assert!(!link_resolves(from, link, &files), "{link}");
    }
    let headings = anchors("# What `check` finds\n## A host's end: why?\n## Times\n### Times\n");
    let expected = ["what-check-finds", "a-hosts-end-why", "times", "times-1"];
    assert_eq!(headings, expected.map(str::to_owned).into());
    assert!(is_file("tests/simulated/fuzz.rs", &files) && is_file("a/b", &files));
    assert!(!is_file("tests/nothing.rs", &files));
}

/// The documents that trace requests through the code.
const ROUTES: [&str; 2] = ["docs/internals/routes.md", "docs/internals/storage/fsync.md"];

/// Counts the functions that a step of such a trace names, and lists those missing from its files.
fn functions<'a>(step: &'a str, sources: &[Source]) -> (usize, Vec<&'a str>) {
    let cells: Vec<&str> = step.split(" | ").collect();
    let is_step = cells[0].trim_start_matches("| ").parse::<u8>().is_ok();
    let [_, files, named, ..] = cells[..] else { return (0, Vec::new()) };
    let names = |cell| quoted(cell, '`').map(|(_, word)| word);
    let sources = sources.iter().filter(|source| names(files).any(|file| file == source.path));
    let text: String = sources.map(|source| &source.text[..]).collect();
    if !is_step || text.is_empty() {
        return (0, Vec::new());
    }
    let is_name = |word: &&str| word.bytes().all(|byte| byte == b'_' || byte.is_ascii_lowercase());
    let all: Vec<&str> = names(named).filter(is_name).collect();
    let is_missing = |name: &&str| !text.contains(&format!("fn {name}"));
    (all.len(), all.iter().copied().filter(is_missing).collect())
}

#[test]
fn functions_in_request_traces_exist() {
    let sources = sources();
    let mut named = 0;
    for document in ROUTES {
        for step in read(document).lines() {
            let (count, missing) = functions(step, &sources);
            assert!(missing.is_empty(), "{document}: {step}: {missing:?}");
            named += count;
        }
    }
    assert!(named > 50, "{named} functions");
    let moved = "| 1 | `core/src/store.rs` | `commit`, `on_message` | ends the commit |";
    assert_eq!(functions(moved, &sources), (2, vec!["on_message"]));
}
