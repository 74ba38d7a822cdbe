//! Import cycles: files of one crate that import each other, directly or through other files.
//!
//! * A name that is re-exported counts as imported from the file that defines it.
//! * A module's use of its own submodules is not an import, so one type may span them.
//! * Tests are not checked.

use super::starts_path;
use std::collections::{BTreeMap, BTreeSet};

/// A module's path, starting with the folder of its package.
type Module<'t> = Vec<&'t str>;

/// Source files by module.
#[derive(Debug, Default)]
pub(super) struct Files<'t> {
    modules: BTreeMap<Module<'t>, File<'t>>,
}

#[derive(Debug)]
struct File<'t> {
    path: &'t str,
    /// The absolute paths that the file uses.
    named: Vec<Module<'t>>,
    /// The file's `pub use` items, and their targets.
    reexports: BTreeMap<&'t str, Module<'t>>,
}

impl<'t> Files<'t> {
    /// Adds a source file: its path from the workspace's root, and its code without comments and
    /// tests.
    pub(super) fn add(&mut self, path: &'t str, code: &'t str) {
        let stem = path.trim_end_matches(".rs");
        let of_program = stem.strip_prefix("hosted/program/").map(|inner| ("program", inner));
        let (package, inner) = of_program.or(stem.split_once("/src/")).unwrap_or(("", path));
        let mut module: Module<'t> = vec![package];
        module.extend(inner.split('/').filter(|name| !["lib", "main", "mod"].contains(name)));
        // Each program in `src/bin` is a crate of its own.
        let crate_root = module[..if inner.starts_with("bin/") { 3 } else { 1 }].to_vec();
        let mut file = File { path, named: Vec::new(), reexports: BTreeMap::new() };
        for (at, _) in code.match_indices("::") {
            let start = code[..at].rfind(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
            let start = start.map_or(0, |before| before + 1);
            let (before, root) = (&code[..start], &code[start..at]);
            if !starts_path(before) || before.ends_with('$') {
                continue;
            }
            let from = match root {
                "crate" => crate_root.clone(),
                "self" => module.clone(),
                "super" => module[..module.len().saturating_sub(1)].to_vec(),
                _ => continue,
            };
            let first = file.named.len();
            tree(&code[at + 2..], &from, &mut file.named);
            // What a `pub use` brings is found under this module's name too.
            let statement = before.rfind([';', '}', ']']).map_or(before, |end| &before[end + 1..]);
            if statement.trim_start().starts_with("pub") && statement.trim_end().ends_with("use") {
                for named in &file.named[first..] {
                    file.reexports.extend(named.last().map(|name| (*name, named.clone())));
                }
            }
        }
        // A library and a program share the root of their package, which is in no cycle.
        self.modules.insert(module, file);
    }

    /// The module that defines what this path names.
    fn defining(&self, named: &[&'t str]) -> Option<&Module<'t>> {
        let mut named = named.to_vec();
        // Chains of re-exports are short, and a cycle of them does not compile.
        for _ in 0..8 {
            let depth = (0..=named.len()).rev();
            let mut modules = depth.filter_map(|end| self.modules.get_key_value(&named[..end]));
            let (module, file) = modules.next()?;
            let next = named.get(module.len()).and_then(|name| file.reexports.get(name));
            match next {
                Some(next) if next.len() > module.len() => named = next.clone(),
                _ => return Some(module),
            }
        }
        None
    }

    /// The modules that each module imports.
    fn imports(&self) -> BTreeMap<&Module<'t>, BTreeSet<&Module<'t>>> {
        let of = |module: &Module<'t>, file: &File<'t>| {
            let used = file.named.iter().filter_map(|named| self.defining(named));
            let is_import = |used: &&Module<'t>| !used.starts_with(module) && used.len() > 1;
            used.filter(is_import).collect()
        };
        self.modules.iter().map(|(module, file)| (module, of(module, file))).collect()
    }

    /// The cycles, each as the sorted paths of its files.
    #[must_use]
    pub(super) fn cycles(&self) -> Vec<Vec<&'t str>> {
        let imports = self.imports();
        let reached = |from: &Module<'t>| {
            let mut reached = BTreeSet::new();
            let mut next: Vec<&Module<'t>> = imports[from].iter().copied().collect();
            while let Some(module) = next.pop() {
                if reached.insert(module) {
                    next.extend(&imports[module]);
                }
            }
            reached
        };
        let reached: BTreeMap<_, _> = imports.keys().map(|from| (*from, reached(from))).collect();
        let cycle = |(from, to): (&&Module<'t>, &BTreeSet<&Module<'t>>)| {
            let back = to.iter().filter(|module| reached[**module].contains(*from));
            back.map(|module| self.modules[*module].path).collect::<Vec<_>>()
        };
        let cycles: BTreeSet<_> = reached.iter().map(cycle).collect();
        cycles.into_iter().filter(|cycle| !cycle.is_empty()).collect()
    }
}

/// Parses the rest of a path, with all branches of a braced group. Returns the text after it.
fn tree<'t>(text: &'t str, from: &[&'t str], named: &mut Vec<Module<'t>>) -> &'t str {
    let mut at = from.to_vec();
    let mut text = text.trim_start();
    loop {
        if let Some(mut group) = text.strip_prefix('{') {
            loop {
                group = tree(group, &at, named).trim_start();
                match group.strip_prefix(',') {
                    Some(rest) => group = rest.trim_start(),
                    None => return group.trim_prefix('}'),
                }
                if let Some(rest) = group.strip_prefix('}') {
                    return rest;
                }
            }
        }
        let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
        let (name, rest) = text.split_at(end.unwrap_or(text.len()));
        match name {
            "" | "self" => {}
            "super" => drop(at.pop()),
            name => at.push(name),
        }
        match rest.strip_prefix("::") {
            Some(rest) if !name.is_empty() => text = rest,
            _ => {
                named.push(at);
                return rest.trim_start_matches('*');
            }
        }
    }
}
