//! The syntax of AWS's configuration and credentials files: INI, with indented nested settings.
//!
//! # Invariants
//!
//! * A line that is not understood is an error, unless it clearly belongs to another section.
//!   Otherwise an endpoint could be lost, and requests would go to Amazon.
//! * No error quotes the file, which has secrets.

use configparser::ini::Ini;

/// The names, in lower case, and the values in a section. Nested settings count only for `s3`.
pub(super) fn section(text: &str, wanted: &str) -> Result<Vec<(String, String)>, String> {
    // Files that were joined have a byte order mark in the middle.
    let text = &text.replace('\u{feff}', "");
    let mut pairs = Vec::new();
    for (title, settings) in parse(text)? {
        let is_wanted = section_name(&title) == wanted;
        let expected = |form: &str, name: &str| {
            let number = lines_of(text, &title, name).first().copied().unwrap_or(1);
            format!("line {number}: expected {form}; correct or remove it")
        };

        for (name, value) in settings {
            if title.is_empty() || value.is_none() && name.ends_with(']') {
                return Err(expected("a section, as in [default]", &name));
            }
            if !is_wanted {
                continue;
            }
            // The parser would keep only the last one.
            if let [first, second, ..] = lines_of(text, &title, &name)[..] {
                return Err(format!("line {second}: it repeats line {first}; remove one"));
            }
            let found = unfold(&name, value).map_err(|name| expected("NAME = VALUE", &name))?;
            if wanted.starts_with("services ") && !found[0].1.is_empty() {
                return Err(expected("a service, as in s3 =, or an indented setting", &name));
            }
            pairs.extend(found);
        }
    }
    Ok(pairs)
}

/// The settings of a section. One without `=` has no value.
type Settings = Vec<(String, Option<String>)>;

/// The sections by their titles. Indented lines are further lines of the value before them.
fn parse(text: &str) -> Result<Vec<(String, Settings)>, String> {
    let mut parser = Ini::new_cs();
    parser.set_default_section("");
    parser.set_multiline(true);
    // A secret may contain a comment's character.
    parser.set_inline_comment_symbols(Some(&[]));
    let sections = parser.read(text.to_owned()).map_err(|error| {
        let line = error.split(':').next().unwrap_or_default();
        format!("{line}: expected a section or NAME = VALUE; correct or remove it")
    })?;
    Ok(sections.into_iter().map(|(title, settings)| (title, Vec::from_iter(settings))).collect())
}

/// A setting, and then those that are nested in it. The error is the name of an unclear one.
fn unfold(name: &str, value: Option<String>) -> Result<Vec<(String, String)>, String> {
    let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    let value = value.filter(|_| is_name).ok_or(name)?;
    let (first, nested) = value.split_once('\n').unwrap_or((&value, ""));
    let lower_name = name.to_ascii_lowercase();
    let first = bare(first);
    let is_foreign = first.is_empty() && lower_name != "s3";
    let is_command = lower_name == "credential_process";

    let mut pairs = vec![(lower_name, first.to_owned())];
    if !is_foreign {
        for (name, value) in parse(nested).map_err(|_| name)?.into_iter().flat_map(|(_, all)| all) {
            match unfold(&name, value) {
                // The continuation of a command, which is never run.
                Err(_) if is_command => {}
                found => pairs.extend(found?),
            }
        }
    }
    Ok(pairs)
}

/// The numbers of the least indented lines that have a setting of a section.
fn lines_of(text: &str, title: &str, name: &str) -> Vec<usize> {
    let mut section = "";
    let mut found = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        if let Some((inner, _)) =
            line.trim().strip_prefix('[').and_then(|rest| rest.rsplit_once(']'))
        {
            section = inner.trim();
        } else if section == title && line.split(['=', ':']).next().map(str::trim) == Some(name) {
            found.push((line.len() - line.trim_start().len(), number));
        }
    }

    let least = found.iter().map(|(indent, _)| *indent).min();
    found.retain(|(indent, _)| Some(*indent) == least);
    found.into_iter().map(|(_, number)| number).collect()
}

/// The name in `[NAME]` or `[profile NAME]`, or else both words.
fn section_name(title: &str) -> String {
    // The title ends at the last bracket, which may be in a comment.
    let title = title.split(']').next().unwrap_or(title).trim();
    match title.split_once(char::is_whitespace) {
        Some(("profile", name)) => bare(name).to_owned(),
        Some(("services", name)) => format!("services {}", bare(name)),
        Some(_) | None => bare(title).to_owned(),
    }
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
    use outrider_util::text::decode;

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
            let expected = [("region", "north"), ("key", "#s;=:")];
            let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(section(&decode(text.as_bytes()), "a"), Ok(expected.to_vec()), "{text:?}");
        }
    }

    #[test]
    fn endpoint_of_another_service_is_skipped() {
        let pairs = section("[a]\nsts =\n endpoint_url = x\ns3 =\n endpoint_url = y", "a").unwrap();
        assert_eq!(pairs.iter().map(|(_, value)| &**value).collect::<String>(), "y");
    }

    #[test]
    fn endpoint_of_a_service_must_be_indented() {
        let error = section("[services a]\ns3 =\nendpoint_url = x", "services a").unwrap_err();
        assert!(error.starts_with("line 3:") && error.contains("indented"), "{error}");
    }

    #[test]
    fn repeated_setting_is_refused() {
        let error = section("[a]\ns3 =\n endpoint_url = x\ns3 =\n other = y", "a").unwrap_err();
        assert_eq!(error, "line 4: it repeats line 2; remove one");
        assert!(section("[b]\nurl = x\n[a]\nurl = y\ns3 =\n url = z", "a").is_ok());
    }

    #[test]
    fn unclear_line_is_refused_by_its_number_alone() {
        let unnamed = ["\nkey = secret", "[a]\n= secret", "[a]\nsecret", "[a]\nurl http://secret"];
        for text in unnamed.into_iter().chain(["[b]\n[a", "[b]\na]"]) {
            let error = section(text, "a").unwrap_err();
            assert!(error.ends_with("correct or remove it"), "{error}");
            assert!(error.starts_with("line 2:") && !error.contains("secret"), "{error}");
        }
    }
}
