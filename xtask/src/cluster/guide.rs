//! Usage hints for an interactive cluster: its mount points, and commands to try.
//!
//! The commands work as printed, in any directory.

use std::fmt::Write as _;
use std::path::Path;

/// The facts that the hints refer to.
pub(crate) struct Guide<'a> {
    /// The mount points.
    pub(crate) dirs: Vec<&'a Path>,
    pub(crate) outrider: &'a Path,
    pub(crate) volume: &'a Path,
    /// The volume is kept afterwards.
    pub(crate) stays: bool,
    /// The process id of the leader, if another server can take over from it.
    pub(crate) expendable: Option<u32>,
}

impl Guide<'_> {
    /// The text to print.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for dir in &self.dirs {
            let _ = writeln!(text, "mounted at {}", dir.display());
        }
        text.push_str("Try in another terminal:\n");
        for line in self.commands() {
            let _ = writeln!(text, "  {line}");
        }
        let volume = self.volume.display();
        text.push_str(&match self.stays {
            true => format!("Ctrl-C stops the cluster; the volume stays in {volume}"),
            false => {
                "Ctrl-C stops the cluster and removes the volume; --volume FILE keeps one".into()
            }
        });
        text.push_str("\nPress it again if that takes too long");
        text
    }

    fn commands(&self) -> Vec<String> {
        let outrider = quoted(self.outrider);
        let Some(first) = self.dirs.first() else {
            return vec![format!("{outrider} status {}", quoted(self.volume))];
        };
        let file = quoted(&first.join("a"));
        let other = quoted(&self.dirs.last().unwrap_or(first).join("a"));
        let mut commands = vec![
            format!("echo hello > {file}; cat {other}"),
            format!("{outrider} status {}", quoted(first)),
        ];
        if let Some(leader) = self.expendable {
            commands.push(format!("kill -9 {leader}; echo again >> {file}; cat {other}"));
        }
        commands
    }
}

/// Quotes a path as one shell word.
fn quoted(path: &Path) -> String {
    let path = path.display().to_string();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+,:@%".contains(c);
    if path.chars().all(plain) { path } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::Guide;
    use outrider_cluster::machine::Scratch;
    use std::path::Path;
    use std::process::Command;

    #[test]
    fn suggested_commands_run() {
        let scratch = Scratch::new("guide").expect("a directory");
        let dir = scratch.0.join("it's here");
        std::fs::create_dir(&dir).expect("another");
        let guide = Guide {
            dirs: vec![&dir, &dir],
            outrider: Path::new("/bin/echo"),
            volume: Path::new("/v"),
            stays: false,
            expendable: Some(7),
        };
        let commands = guide.commands();
        assert_eq!(commands.len(), 3);
        assert!(commands.iter().all(|command| guide.text().contains(command)));
        let said = |command: &String| {
            let output = Command::new("sh").arg("-c").arg(command).output().expect("sh");
            String::from_utf8(output.stdout).expect("text")
        };
        assert_eq!(said(&commands[0]), "hello\n");
        assert_eq!(said(&commands[1]), format!("status {}\n", dir.display()));
    }

    #[test]
    fn hints_without_a_mount_name_the_volume() {
        let (outrider, volume) = (Path::new("/bin/outrider"), Path::new("/a volume"));
        let guide = Guide { dirs: Vec::new(), outrider, volume, stays: true, expendable: None };
        assert!(guide.text().contains("\n  /bin/outrider status '/a volume'\n"));
        assert!(guide.text().contains("; the volume stays in /a volume\n"));
    }
}
