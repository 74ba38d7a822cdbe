//! The workspace follows the source rules, and each rule finds its violations.

use super::root;
use crate::message_kinds::KindUses;
use crate::{check_cycles, check_file, check_top_level, check_workspace};

#[test]
fn workspace_is_tidy() {
    let findings = check_workspace(&root()).unwrap();
    let list: Vec<String> = findings.iter().map(ToString::to_string).collect();
    assert!(findings.is_empty(), "{} findings:\n{}", list.len(), list.join("\n"));
}

/// The findings for a file at `path` that has a module doc followed by `code`.
fn found(path: &str, code: &str) -> Vec<(usize, String)> {
    let findings = check_file(path, &format!("//! Doc.\n{code}"));
    findings.into_iter().map(|finding| (finding.line, finding.what)).collect()
}

fn assert_found(path: &str, code: &str, what: &str) {
    let found = found(path, code);
    assert!(found.len() == 1 && found[0].1.contains(what), "{path}: {code}\n{found:?}");
}

fn assert_clean(path: &str, code: &str) {
    assert_eq!(found(path, code), [], "{path}: {code}");
}

#[test]
fn top_level_is_fixed() {
    for name in ["api", "CONTRIBUTING.md", "scripts"] {
        assert_eq!(check_top_level(name).unwrap().path, name);
    }
    for name in ["hosted", "README.md", ".git", "target"] {
        assert_eq!(check_top_level(name), None);
    }
}

#[test]
fn crates_depend_one_way() {
    for (path, code) in [
        ("hosted/direct/src/a.rs", "use outrider_api::Volume;"),
        ("hosted/archive/src/a.rs", "use outrider_hosted::run;"),
        ("hosted/src/a.rs", "use outrider_archive::run;"),
        ("hosted/program/admin/a.rs", "use crate::cli::quota;"),
        ("hosted/program/admin/a.rs", "use clap::Args;"),
        ("hal/src/a.rs", "use outrider_core::node;"),
        ("core/src/error.rs", "use outrider_hosted::run;"),
        ("hosted/src/a.rs", "use outrider_tests::sim::world::World;"),
        ("unikernel/src/a.rs", "fn f() { outrider_hosted::run() }"),
        ("tests/tidy/src/a.rs", "use outrider_core::node;"),
        ("xtask/src/main.rs", "use outrider_core as core;"),
    ] {
        assert_found(path, code, "must not depend on");
    }
    assert_clean("hosted/src/a.rs", "use outrider_core::node;\nuse outrider_hal::Block;");
    assert_clean("tests/src/a.rs", "// use outrider_hosted::run;");
    let manifest = "[dependencies]\noutrider-core.workspace = true\n";
    assert_eq!(check_file("hal/Cargo.toml", manifest)[0].what, "hal must not depend on core");
    assert_eq!(check_file("xtask/Cargo.toml", manifest).len(), 1);
    assert_eq!(check_file("hosted/Cargo.toml", manifest), []);
    assert_eq!(check_file("hal/Cargo.toml", "[package]\nname = \"outrider-hal\"\n"), []);
}

#[test]
fn modules_of_core_depend_one_way() {
    for (path, code) in [
        ("core/src/quorum.rs", "use crate::block::Cache;"),
        ("core/src/net/session.rs", "use crate::{format::Term, block};"),
        ("core/src/lock/table.rs", "use super::super::block::Cache;"),
        ("core/src/lock.rs", "use super::block::Cache;"),
        ("core/src/server.rs", "fn f() { crate::client::node() }"),
        ("core/src/client/node.rs", "use crate::{\n    error::Stop,\n    server::Server,\n};"),
        ("core/src/block.rs", "use crate::btree::Tree;"),
        ("core/src/format/id.rs", "use crate::{error::{Error, Stop}, net::Line};"),
        ("core/src/alloc.rs", "use crate::lsm::Manifest;"),
        ("core/src/check.rs", "use crate::store::Store;"),
        ("core/src/error.rs", "use crate::format::Term;"),
        ("core/src/store.rs", "use crate::pump::Pump;"),
    ] {
        assert_found(path, code, "must not import");
    }
    for (path, code) in [
        ("core/src/quorum.rs", "use crate::format::{block, net};\nuse crate::error::Error;"),
        ("core/src/net/session.rs", "use super::block::Frame;\nuse crate::net::block;"),
        ("core/src/server/commit.rs", "use crate::{store::Store, quorum, lock::Table};"),
        ("core/src/check.rs", "use crate::{btree, lsm};"),
        ("core/src/pump.rs", "use crate::{client, server};"),
        ("core/src/quorum.rs", "use crate::record;\n// crate::block is not for us\n"),
        ("core/src/lock.rs", "#[cfg(test)]\nmod tests {\n    use crate::block::Cache;\n}"),
        ("core/src/lock/tests.rs", "use crate::block::Cache;"),
        ("core/src/lock.rs", "#[cfg(test)]\nmod tests;\n"),
    ] {
        assert_clean(path, code);
    }
    assert_found("core/src/magic.rs", "", "has no place in tidy's rules");
    assert_found(
        "core/src/lock.rs",
        "#[cfg(test)]\nmod tests;\nuse crate::block::Cache;",
        "must not import",
    );
}

#[test]
fn only_the_pump_knows_devices() {
    let code = "use outrider_hal::{Block, BlockDevice};";
    assert_found("core/src/server.rs", code, "only pump is generic over BlockDevice");
    assert_clean("core/src/pump.rs", code);
    assert_clean("core/src/server.rs", "use outrider_hal::{Block, Endpoint, Instant, StreamId};");
}

#[test]
fn core_has_no_allocation_interior_mutability_or_async() {
    for code in [
        "use std::fmt;",
        "extern crate alloc;",
        "fn f(v: Option<u8>) -> u8 { v.unwrap() }",
        "use core::cell::RefCell;",
        "async fn f() {}",
        "fn f() -> Box<u8> { g() }",
    ] {
        assert_eq!(found("core/src/error.rs", code).len(), 1, "{code}");
        assert_eq!(found("hal/src/net.rs", code).len(), 1, "{code}");
        let test = format!("#[cfg(test)]\nmod tests {{\n    {code}\n}}");
        assert_clean("core/src/error.rs", &test);
        assert_clean("hosted/src/a.rs", code);
    }
    assert_clean("core/src/store.rs", "use crate::alloc::Extent;");
    assert_clean("core/src/error.rs", "const A: &str = \"std::fmt .unwrap() \\\" async\";");
    assert_clean(
        "core/src/error.rs",
        "const A: &str = r#\"an async \" std::\"#; /* /* async */ Vec */",
    );
    assert_clean("core/src/error.rs", "fn f<'async_>(a: &'async_ u8, b: char) { b == '\"'; }");
}

#[test]
fn unsafe_has_few_places() {
    let code = "fn f() { unsafe { g() } }";
    for path in ["core/src/node.rs", "hal/src/a.rs", "hosted/src/a.rs", "tests/src/sim/disk.rs"] {
        assert_found(path, code, "unsafe has no place here");
    }
    for path in ["core/src/arena.rs", "core/src/crc32c/hardware.rs", "unikernel/src/boot.rs"] {
        assert_clean(path, code);
    }
    assert_clean("core/src/node.rs", "#![deny(unsafe_code)] // no unsafe here");
}

#[test]
fn files_are_plain_and_short() {
    assert_eq!(
        check_file("hosted/src/a.rs", "use a::b;\n")[0].what,
        "doesn't start with a module doc"
    );
    assert_found("hosted/src/a.rs", "// na\u{ef}ve", "not ASCII");
    assert_found("hosted/src/a.rs", concat!("// TO", "DO: later"), "do it, or write down why not");
    assert_clean("hosted/src/a.rs", concat!("// a TO", "DOS is fine"));
    assert_found("hosted/src/a.rs", &format!("// {}", "x".repeat(98)), "more than 100 columns");
    assert_clean("hosted/src/a.rs", &format!("// {}", "x".repeat(97)));
    assert_found("hosted/src/a.rs", &"// x\n".repeat(10_000), "more than 46080");
    assert_eq!(check_file("README.md", concat!("a FIX", "ME\n")).len(), 1);
}

#[test]
fn a_kind_of_message_is_not_listed_everywhere() {
    let found = |lines: usize, path: &str| {
        let mut uses = KindUses::default();
        let table = "messages! {\n    Waits = 13, ONE, (skip: u64) -> ();\n}";
        uses.read("core/src/format/wire/message.rs", table);
        uses.read(path, &"        Kind::Waits | Kind::Other => {}\n".repeat(lines));
        uses.findings().into_iter().map(|finding| finding.line).collect::<Vec<_>>()
    };
    assert_eq!(found(8, "core/src/server.rs"), [0; 0]);
    assert_eq!(found(9, "core/src/server.rs"), [2]);
    assert_eq!(found(9, "core/src/server/tests.rs"), [0; 0]);
}

/// A test file that its parent module does not declare would never run.
#[test]
fn every_test_file_is_a_module() {
    let tests = root().join("tests/tests");
    let mut dirs = ["simulated", "real"].map(|program| tests.join(program)).to_vec();
    while let Some(dir) = dirs.pop() {
        let parent = [dir.join("main.rs"), dir.with_extension("rs")];
        let parent = parent.iter().find_map(|path| std::fs::read_to_string(path).ok()).unwrap();
        for entry in std::fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|extension| extension != "rs") {
                continue;
            }
            let name = path.file_stem().unwrap().to_str().unwrap();
            let is_declared = name == "main" || parent.contains(&format!("mod {name};\n"));
            assert!(is_declared, "{}", path.display());
            dirs.extend(path.is_dir().then_some(path));
        }
    }
}

#[test]
fn import_cycles_are_found() {
    let cycles = |files: &[(&'static str, &'static str)]| -> Vec<String> {
        let found = check_cycles(files.iter().map(|(path, code)| (*path, *code)));
        found.into_iter().map(|finding| finding.what).collect()
    };
    let b = ("core/src/a/b.rs", "use super::c::C;\npub struct B;");
    let c = ("core/src/a/c.rs", "fn f() { super::b::g() }");
    assert_eq!(cycles(&[b, c]), ["import cycle of 2 files: core/src/a/b.rs, core/src/a/c.rs"]);
    // Every crate is checked, and modules of different crates are kept apart.
    let (hosted_b, hosted_c) = (("hosted/src/a/b.rs", b.1), ("hosted/src/a/c.rs", c.1));
    assert_eq!((cycles(&[hosted_b, hosted_c]).len(), cycles(&[b, hosted_c]).len()), (1, 0));
    // A cycle through a third file, a braced group and a re-export.
    let face = ("core/src/a.rs", "mod b;\nmod c;\npub use self::b::{B, g};\nuse b::h;");
    let c = ("core/src/a/c.rs", "use crate::{d::{self, D}, e};");
    let d = ("core/src/d.rs", "use crate::{\n    e,\n    a::B,\n};");
    let three = "import cycle of 3 files: core/src/a/b.rs, core/src/a/c.rs, core/src/d.rs";
    assert_eq!(cycles(&[face, b, c, d]), [three]);
    // Neither a module's use of its submodules nor an equal name makes a cycle.
    let c = ("core/src/a/c.rs", "use super::A;\nuse core::fmt;\nuse crate::d::D;");
    let d = ("core/src/d.rs", "use crate::e::b;\nmacro_rules! m { () => { $crate::a::c::f() } }");
    assert_eq!(cycles(&[face, b, c, d]), Vec::<String>::new());
}

#[test]
fn errors_are_logged_only_with_a_condition() {
    for (path, code) in [
        ("hosted/src/mount/a.rs", "fn f() { tracing::error!(\"lost\") }"),
        ("hosted/program/daemon/a.rs", "fn f() { log::command_error(\"lost\") }"),
        ("hosted/csi/src/a.rs", "use outrider_hosted::sys::log::command_error;"),
        ("unikernel/src/a.rs", "fn f() { log::line(Level::Error, text) }"),
    ] {
        assert_found(path, code, "use fault::report");
    }
    assert_clean("hosted/program/cli/a.rs", "fn f() { log::command_error(\"usage\") }");
    assert_clean("hosted/src/a.rs", "compile_error!(\"Linux\");");
}

#[test]
fn value_in_a_printed_command_must_be_quoted() {
    for message in ["run `umount -l {at}`", "run outrider quota \\\n set '{}' now"] {
        let code = format!("fn f() {{ format!(\"{message}\") }}");
        assert_found("hosted/src/a.rs", &code, "must be quoted");
    }
    assert_clean("hosted/src/a.rs", "fn f() { command!(\"umount -l {}\", at) }");
    assert_clean("hosted/src/a.rs", "fn f() { format!(\"umount returns after {} s\") }");
}
