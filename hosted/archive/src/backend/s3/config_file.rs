//! The syntax of AWS's configuration and credentials files: INI, with indented nested settings.
//!
//! # Invariants
//!
//! * A line that is not understood is an error, unless it clearly belongs to another section.
//!   Otherwise an endpoint could be lost, and requests would go to Amazon.
//! * No error quotes the file, which has secrets.

/// The names, in lower case, and the values in a section. Nested settings count only for `s3`.
pub(super) fn section<'t>(text: &'t str, wanted: &str) -> Result<Vec<(String, &'t str)>, String> {
    let (mut pairs, mut is_inside) = (Vec::new(), None);
    // The indentation of the last outer setting, and whether it begins those of another service.
    let mut outer: Option<(usize, bool)> = None;
    for (line, number) in text.lines().flat_map(|line| line.split('\r')).zip(1..) {
        let line = line.trim_start_matches('\u{feff}');
        let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
        let expected = |form: &str| format!("line {number}: expected {form}; correct or remove it");
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        let pair = line.split_once(['=', ':']).map(|(name, value)| (name.trim(), value));
        if line.starts_with('[') || is_inside.is_none() || (pair.is_none() && line.ends_with(']')) {
            let name = section_name(line).ok_or_else(|| expected("a section, as in [default]"))?;
            (is_inside, outer) = (Some(name == wanted), None);
            continue;
        }
        let parent = outer.filter(|(outer_indent, _)| indent > *outer_indent);
        if is_inside == Some(false) || parent.is_some_and(|(_, is_foreign)| is_foreign) {
            continue;
        }
        let is_name =
            |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
        let pair = pair.filter(|(name, _)| is_name(name));
        let Some((name, value)) = pair else {
            // The continuation of a command, which is never run.
            if parent.is_some()
                && pairs.last().is_some_and(|(name, _)| name == "credential_process")
            {
                continue;
            }
            return Err(expected("NAME = VALUE"));
        };
        let (name, value) = (name.to_ascii_lowercase(), bare(value));
        if parent.is_none() {
            outer = Some((indent, value.is_empty() && name != "s3"));
        }
        pairs.push((name, value));
    }
    Ok(pairs)
}

/// The name in `[NAME]` or `[profile NAME]`, or else both words.
fn section_name(line: &str) -> Option<String> {
    let name = line.strip_prefix('[')?.split_once(']')?.0.trim();
    Some(match name.split_once(char::is_whitespace) {
        Some(("profile", name)) => bare(name).to_owned(),
        Some(("services", name)) => format!("services {}", bare(name)),
        Some(_) | None => bare(name).to_owned(),
    })
}

/// A value without its quotes, and without a comment that follows white space.
fn bare(value: &str) -> &str {
    let quoted =
        ['"', '\''].into_iter().find_map(|it| value.trim().strip_prefix(it)?.split_once(it));
    match quoted {
        Some((inner, rest)) if uncommented(rest).is_empty() => inner,
        // A secret may begin with a comment's character.
        Some(_) | None => uncommented(value.trim()),
    }
}

fn uncommented(text: &str) -> &str {
    let mut before = text.match_indices(['#', ';']).map(|(at, _)| &text[..at]);
    before.find(|it| it.ends_with(char::is_whitespace)).unwrap_or(text).trim()
}

#[cfg(test)]
mod tests {
    use super::section;

    const CLEAN: &str = "[profile a]\nregion = north\nkey = #s;=:\n";

    #[test]
    fn files_as_people_write_them_read_like_a_clean_one() {
        for text in [
            CLEAN.to_owned(),
            format!("\u{feff}{CLEAN}"),
            format!("[other]\nany text\n\u{feff}{CLEAN}"),
            CLEAN.replace('\n', "\r"),
            CLEAN.replace('\n', "\r\n  "),
            CLEAN.replace('\n', " # note\n; note\n"),
            CLEAN.replace("north", "\"north\" ; note"),
            CLEAN.replace("north", "'north'"),
            CLEAN.replace(" a]", "\t\"a\" ]"),
            CLEAN.replace("region =", "Region:"),
        ] {
            let expected = vec![("region".to_owned(), "north"), ("key".to_owned(), "#s;=:")];
            assert_eq!(section(&text, "a"), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn endpoint_of_another_service_is_skipped() {
        let pairs = section("[a]\nsts =\n endpoint_url = x\ns3 =\n endpoint_url = y", "a").unwrap();
        assert_eq!(pairs.iter().map(|(_, value)| *value).collect::<String>(), "y");
    }

    #[test]
    fn unclear_line_is_refused_by_its_number_alone() {
        for text in
            ["\nkey = secret", "[b]\n[a", "[b]\na]", "[a]\nsecret", "[a]\nurl http://secret"]
        {
            let error = section(text, "a").unwrap_err();
            assert!(error.starts_with("line 2:") && !error.contains("secret"), "{error}");
        }
    }
}
