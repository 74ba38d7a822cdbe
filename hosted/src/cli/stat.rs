//! `outrider stat` and `outrider statfs`: Outrider-specific fields of an inode and of a volume.

use super::output;
use crate::admin::virtual_xattr::{malformed_reply, mount_of, query_failure, text};
use crate::failure::Failure;
use crate::volume::device::system_error;
use clap::Args;
use outrider_api::{Versions, versions};
use outrider_core::format::BLOCK_BYTES;
use outrider_hosted::mount::STATFS_XATTR;
use outrider_hosted::sys::escape::plain;
use serde_json::{Map, Value, json};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Show a file's sequence numbers, data version and block counts.
#[derive(Debug, Args)]
pub(crate) struct StatOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Show only this field.
    #[arg(short = 's', long = "single-field", value_name = "FIELD", conflicts_with = "json")]
    #[arg(value_parser = FIELDS)]
    field: Option<String>,
    /// Files of a mount.
    #[arg(required = true)]
    paths: Vec<PathBuf>,
}

/// Show a mount's volume ID, client ID, commit position and block counts.
#[derive(Debug, Args)]
pub(crate) struct StatfsOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Show only this field.
    #[arg(short = 's', long = "single-field", value_name = "FIELD", conflicts_with = "json")]
    #[arg(value_parser = VOLUME_FIELDS)]
    field: Option<String>,
    /// A path in the mount.
    path: PathBuf,
}

const FIELDS: [&str; 5] =
    ["meta_seq", "data_seq", "data_version", "online_blocks", "offline_blocks"];

/// The fields of `statfs`.
const VOLUME_FIELDS: [&str; 6] =
    ["fsid", "client", "committed_seq", "root_commit", "total_blocks", "free_blocks"];

pub(crate) fn stat(options: &StatOptions) -> Result<(), Failure> {
    let (mut all, mut shown) = (Vec::new(), String::new());
    for path in &options.paths {
        let numbers = numbers(path)?;
        let fields = FIELDS.iter().zip(numbers);
        let name = path.display();
        match &options.field {
            Some(field) => {
                for (_, number) in fields.filter(|(name, _)| *name == field) {
                    let _ = writeln!(shown, "{number}");
                }
            }
            None if options.json => {
                let mut value = Map::from_iter([("path".to_owned(), json!(name.to_string()))]);
                value.extend(fields.map(|(name, number)| ((*name).to_owned(), number.into())));
                all.push(Value::Object(value));
            }
            None => {
                let _ = writeln!(shown, "{:<17}{}", "path", plain(name));
                for (name, number) in fields {
                    let _ = writeln!(shown, "{name:<17}{number}");
                }
            }
        }
    }
    if options.json {
        return output::show(&json!({ "files": all }), true);
    }
    output::put(shown.as_bytes())
}

/// The values of a file, in the order of [`FIELDS`].
fn numbers(path: &Path) -> Result<[u64; 5], Failure> {
    let Versions { meta_seq, data_seq, data_version, online_blocks, offline_blocks } =
        versions(path).map_err(query_failure(path))?;
    Ok([meta_seq.0, data_seq.0, data_version, online_blocks, offline_blocks])
}

pub(crate) fn statfs(options: &StatfsOptions) -> Result<(), Failure> {
    let at = mount_of(&options.path)?;
    let lines = text(&at, STATFS_XATTR)?;
    let found =
        rustix::fs::statvfs(&at).map_err(|error| system_error(&at, "query", &error.into()))?;
    let scale = |blocks: u64| {
        let bytes = u128::from(blocks) * u128::from(found.f_frsize);
        u64::try_from(bytes / BLOCK_BYTES as u128).unwrap_or(u64::MAX)
    };
    let mut value = Map::new();
    for line in lines.lines() {
        let (name, field) = line.split_once(' ').ok_or_else(|| malformed_reply(&at))?;
        let number = field.parse::<u64>().ok().filter(|_| name != "fsid");
        value.insert(name.to_owned(), number.map_or(json!(field), |number| json!(number)));
    }
    value.insert("total_blocks".to_owned(), scale(found.f_blocks).into());
    value.insert("free_blocks".to_owned(), scale(found.f_bfree).into());
    match &options.field {
        Some(field) => output::show(value.get(field).ok_or_else(|| malformed_reply(&at))?, false),
        None => output::show(&Value::Object(value), options.json),
    }
}
