//! The benchmark's phases, in groups that run in sequence on the same files.

use super::applications::{
    APPLICATIONS, COMMIT, COPY, FIND, GREP, LINK, PROGRAMS, REMOVE, REUSED_FILE, RSYNC, STATUS,
    UNPACK, WRITERS, find_in_tree, sh, sqlite, writers,
};
use super::operations::{
    append_line, chmod, count_lines, create, getxattr, list, list_and_stat, make_tree, mkdir, open,
    overwrite_durable, read_direct, read_kept, read_large, read_small, rename, rmdir, setxattr,
    stat, stat_by_path, stat_missing, stream, unlink, use_image_apart, use_image_together,
    write_direct, write_durable, write_images, write_large, write_new_blocks, write_new_large,
    write_small, write_then_read,
};
use super::phases::{Pattern, Phase, phase, third_use};
use super::reuse::{self, IMAGES, LARGE, SITE};

/// The last group. It runs only in the last round, and its files are not removed.
pub(super) const TREE: &str = "tree";

/// Sizes as a program gets them from a socket: some TCP segments, or the rest of a TLS record.
const DOWNLOAD: &[usize] = &[1448, 16_375, 2896, 9, 7240, 16_384, 4344, 13_032];

/// A sequence of phases on the same files.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) name: &'static str,
    /// The thread counts to measure.
    pub(super) threads: &'static [usize],
    pub(super) placement: Placement,
    pub(super) phases: &'static [Phase],
}

/// The distribution of threads over directories and mounts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Placement {
    /// One directory for each thread, all on one mount.
    Directories,
    /// One directory for each thread, and one mount for each if there are several.
    Mounts,
    /// One directory for all threads, and one mount for each if there are several.
    OneDirectory,
}

const FEW_AND_MANY: &[usize] = &[1, 4];
const PAIRS: &[Phase] = &[
    phase("create", Pattern::Grows, create),
    phase("rename", Pattern::Repeats, rename),
    phase("unlink", Pattern::Ends, unlink),
];
const SYNCED: Phase = phase("create, 4 KiB, fsync", Pattern::Grows, write_durable);

pub(super) const GROUPS: &[Group] = &[
    Group {
        name: "names",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[
            phase("create", Pattern::Grows, create),
            phase("stat, the first", Pattern::Once, stat),
            phase("stat, warm", Pattern::Repeats, stat),
            phase("missing name, the first", Pattern::Once, stat_missing),
            phase("missing name, warm", Pattern::Repeats, stat_missing),
            phase("open, close", Pattern::Repeats, open),
            phase("chmod", Pattern::Repeats, chmod),
            phase("setxattr", Pattern::Repeats, setxattr),
            phase("getxattr", Pattern::Repeats, getxattr),
            phase("rename", Pattern::Repeats, rename),
            phase("entries listed", Pattern::Repeats, list),
            phase("entries listed, stat", Pattern::Repeats, list_and_stat),
            phase("unlink", Pattern::Ends, unlink),
        ],
    },
    Group {
        name: "directories",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[phase("mkdir", Pattern::Grows, mkdir), phase("rmdir", Pattern::Ends, rmdir)],
    },
    Group {
        name: "small files",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[
            phase("create, write 4 KiB, close", Pattern::Grows, write_small),
            phase("open, read 4 KiB, close", Pattern::Repeats, read_small),
            phase("", Pattern::Once, read_small),
            phase("open, read 4 KiB, warm", Pattern::Repeats, read_small),
        ],
    },
    Group {
        name: "small files, synced",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[SYNCED, phase("overwrite, fdatasync", Pattern::Repeats, overwrite_durable)],
    },
    Group {
        name: "four mounts, synced",
        threads: &[4],
        placement: Placement::Mounts,
        phases: &[SYNCED],
    },
    Group {
        name: "fresh mount",
        threads: &[1],
        placement: Placement::Directories,
        phases: &[
            phase("", Pattern::Grows, create),
            phase("stat after a fresh mount", Pattern::Once, stat).after_remount(),
        ],
    },
    Group { name: "two mounts", threads: &[2], placement: Placement::Mounts, phases: PAIRS },
    Group {
        name: "two mounts, one directory",
        threads: &[2],
        placement: Placement::OneDirectory,
        phases: PAIRS,
    },
    Group {
        name: "sharing, in turn",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[phase("write on A, read on B", Pattern::Counts, write_then_read)],
    },
    Group {
        name: "sharing, a log",
        threads: &[2],
        placement: Placement::OneDirectory,
        phases: &[
            phase("lines appended", Pattern::Counts, append_line),
            phase("", Pattern::Checks, count_lines),
        ],
    },
    Group {
        name: "sharing, an image each",
        threads: &[2],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, write_images),
            phase("", Pattern::Repeats, use_image_apart),
            phase("in two directories", Pattern::Repeats, use_image_apart),
            phase("", Pattern::Repeats, use_image_together),
            phase("in one directory", Pattern::Repeats, use_image_together),
        ],
    },
    Group {
        name: APPLICATIONS,
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("tar x", Pattern::Prepares, |worker, _| sh(worker, UNPACK)),
            phase("find -ls, cold", Pattern::Prepares, |worker, _| sh(worker, FIND)).on_host(1),
            phase("find -ls, warm", Pattern::Repeats, |worker, _| sh(worker, FIND)).on_host(1),
            phase("grep -r, cold", Pattern::Prepares, |worker, _| sh(worker, GREP)).on_host(2),
            phase("grep -r, warm", Pattern::Repeats, |worker, _| sh(worker, GREP)).on_host(2),
            phase("cp -a", Pattern::Prepares, |worker, _| sh(worker, COPY)),
            phase("rsync, no changes", Pattern::Repeats, |worker, _| sh(worker, RSYNC)),
            phase("git add, commit", Pattern::Prepares, |worker, _| sh(worker, COMMIT)),
            phase("git status", Pattern::Repeats, |worker, _| sh(worker, STATUS)),
            phase("rm -rf", Pattern::Prepares, |worker, _| sh(worker, REMOVE)),
        ],
    },
    Group {
        name: "large file",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[phase("MiB written, synced", Pattern::Repeats, write_large)],
    },
    Group {
        name: "large file, new",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("MiB written once, synced", Pattern::Prepares, write_new_large),
            phase("MiB read cold", Pattern::Prepares, read_large).after_remount(),
        ],
    },
    Group {
        name: "large file, kept",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, write_large),
            phase("", Pattern::Repeats, read_kept),
            phase("MiB read warm", Pattern::Repeats, read_kept),
        ],
    },
    Group {
        name: "direct transfers",
        threads: &[32],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, write_large),
            phase("4 KiB read, O_DIRECT", Pattern::Repeats, read_direct),
            phase("4 KiB written, O_DIRECT", Pattern::Repeats, write_direct),
            phase("4 KiB to new blocks", Pattern::Repeats, write_new_blocks),
        ],
    },
    Group {
        name: "stat",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Grows, create),
            phase("the first", Pattern::Once, stat),
            phase("repeated", Pattern::Repeats, stat),
            phase("repeated, by full path", Pattern::Repeats, stat_by_path),
            phase("after a pause", Pattern::Once, stat).after_pause(),
        ],
    },
    Group {
        name: "streams",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("MiB in pieces of 5,000", Pattern::Repeats, |it, _| stream(it, &[5000])),
            phase("MiB in pieces of 100,000", Pattern::Repeats, |it, _| stream(it, &[100_000])),
            phase("MiB downloaded, odd pieces", Pattern::Repeats, |it, _| stream(it, DOWNLOAD)),
        ],
    },
    Group {
        name: PROGRAMS,
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("SQLite insert, rollback", Pattern::Repeats, |it, _| sqlite(it, "delete")),
            phase("SQLite insert, WAL", Pattern::Repeats, |it, _| sqlite(it, "wal")),
            phase("link a static program", Pattern::Repeats, |it, _| sh(it, LINK)),
        ],
    },
    Group {
        name: WRITERS,
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("processes append 20 bytes", Pattern::Repeats, |it, _| writers(it, "append")),
            phase("threads, mmap and pwrite", Pattern::Repeats, |it, _| writers(it, "mixed")),
        ],
    },
    Group {
        name: REUSED_FILE,
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, |it, _| LARGE.write(it)),
            third_use("a file of 256 MiB", |it, _| LARGE.read(it)).after_pause(),
            third_use("random rows", |it, _| reuse::read_rows(it, false)),
            third_use("mapping after another mmap", reuse::touch_pages).after(reuse::map_again),
            third_use("random rows, O_RDWR", |it, _| reuse::read_rows(it, true)),
        ],
    },
    Group {
        name: "reused by each thread",
        threads: &[1, 2],
        placement: Placement::Directories,
        phases: &[
            phase("", Pattern::Checks, |it, _| LARGE.write(it)),
            phase("", Pattern::Checks, |it, _| LARGE.read(it)).after_pause(),
            phase("files of 256 MiB", Pattern::Counts, |it, _| LARGE.read(it)),
        ],
    },
    Group {
        name: "reused images",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, |it, _| IMAGES.write(it)),
            third_use("shuffled images", |it, _| IMAGES.read(it)).after_pause(),
        ],
    },
    Group {
        name: "reused site",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, |it, _| SITE.write(it)),
            third_use("pages", |it, _| SITE.read(it)).after_pause(),
            third_use("pages after an upload on B", |it, _| SITE.read(it)).after(reuse::upload),
        ],
    },
    Group {
        name: reuse::PACKAGES,
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, reuse::unpack),
            third_use("Python imports", reuse::import).after_pause(),
        ],
    },
    Group {
        name: TREE,
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("files made", Pattern::Prepares, make_tree),
            phase("files found, cold", Pattern::Prepares, find_in_tree).after_remount(),
        ],
    },
];
