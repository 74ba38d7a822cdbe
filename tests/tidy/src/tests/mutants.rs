//! Checks that the product has mutants only as `mutant!` statements.

use super::documents::sources;
use crate::{product_code, words};

/// The lines that use a mutant in another form. Comments in `code` are blanked.
fn misplaced(code: &str) -> Vec<&str> {
    let lines: Vec<&str> = code.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let is_misplaced = |at: &usize| {
        let line = lines[*at];
        let begins_statement = *at > 0 && lines[at - 1].ends_with([';', '{', '}']);
        words(line).any(|word| word == "Mutant")
            || line.contains("mutant!") && !(begins_statement && line.starts_with("mutant!("))
    };
    (0..lines.len()).filter(is_misplaced).map(|at| lines[at]).collect()
}

#[test]
fn mutants_are_statements_of_their_own() {
    for source in sources() {
        let path = &source.path;
        if ["core/", "hosted/"].iter().any(|part| path.starts_with(part))
            && !path.ends_with("/mutant.rs")
            && let Some(code) = product_code(path, &source.text)
        {
            assert_eq!(misplaced(&code), [""; 0], "{path}: write `mutant!(Name => ...);`");
        }
    }
}

#[test]
fn other_forms_are_found() {
    assert_eq!(misplaced("fn f() {\n    mutant!(Name => return);\n}"), [""; 0]);
    for code in [
        "{\nif is_due && !is_active(Mutant::Name) {",
        "{\nNone => mutant!(Name => return),",
        "let unit =\n    mutant!(Name => return);",
    ] {
        assert_eq!(misplaced(code).len(), 1, "{code}");
    }
}
