//! The benchmark's output tables.

use crate::INODES_FEW;
use crate::device::KINDS;
use crate::measure::{ColdReads, CreateRate, Durable, Figures, WRITERS};
use crate::reader_only::Reads;
use outrider_core::lsm::picker::Policy;
use std::time::Duration;

/// Prints the results for prebuilt trees.
pub(crate) fn print_reads(trees: &[Reads]) {
    println!("engine: reads of a mount's reader, default mount memory, in prebuilt trees");
    let row = |what: &str, value: &dyn Fn(&Reads) -> String| {
        let values: Vec<String> = trees.iter().map(|at| format!("{:>22}", value(at))).collect();
        println!("  {what:<46}{}", values.concat());
    };
    row("inodes", &|at| at.inodes.to_string());
    row("runs of levels 0, 1, ...; manifest's height", &|at| {
        format!("{:?}; {}", at.levels, at.manifest_height)
    });
    let part = |title: &str, of: fn(&Reads) -> &ColdReads| {
        println!("{title}");
        row("reads; most", &|at| total(of(at)));
        for (kind, (name, _)) in KINDS.iter().enumerate() {
            row(&format!("  {name}"), &|at| of_kind(of(at), kind));
        }
    };
    part("readahead at startup", |at| &at.ahead);
    part("the first inode after that", |at| &at.first);
    part("an inode, by a reader in use", |at| &at.used);
    let few = trees.first().map_or(Duration::ZERO, |at| at.used.median);
    row("median time, us; ratio", &|at| {
        let time = at.used.median.as_secs_f64();
        format!("{:.1}; {:.2}", time * 1e6, time / few.as_secs_f64())
    });
}

/// Prints the create rates.
pub(crate) fn print_creates(figures: &[Figures]) {
    println!("engine: default mount memory");
    let row = row_of(figures);
    row("inodes", &|at| at.inodes.to_string());
    creates(&row);
}

/// Prints the table.
pub(crate) fn print(figures: &[Figures]) {
    println!(
        "engine: default mount memory, level 0 at {} of {} runs; timed reads pass the page cache",
        figures.first().map_or(0, |figures| figures.levels[0]),
        Policy::STANDARD.level_0_runs
    );
    let row = row_of(figures);
    row("inodes", &|at| at.inodes.to_string());
    row("items, mean bytes", &|at| format!("{}, {:.0}", at.items, ratio(at.live_bytes, at.items)));
    row("runs of levels 0, 1, ...; manifest's height", &|at| {
        format!("{:?}; {}", at.levels, at.manifest_height)
    });
    println!("readahead of a new mount");
    reads(&row, |at| &at.ahead);
    println!("first inode of a new mount");
    reads(&row, |at| &at.fresh);
    println!("cold read of an inode by a mount in use");
    reads(&row, |at| &at.used);
    let few = figures.first().copied().unwrap_or_default();
    let times = |what: &str, of: fn(&Figures) -> &ColdReads| {
        row(what, &|at| {
            let (time, base) = (of(at).median.as_secs_f64(), of(&few).median.as_secs_f64());
            format!("{:.1}; {:.2}", time * 1e6, time / base)
        });
    };
    times("median time, us; ratio", |at| &at.locked);
    times("  including lock requests", |at| &at.used);
    row("  during compaction; ratio to idle", &|at| {
        let [busy, idle] = [at.merging.median, at.used.median].map(|time| time.as_secs_f64());
        format!("{:.1}; {:.2}", busy * 1e6, busy / idle)
    });
    row("  99th percentile, idle; during compaction", &|at| {
        let times = [at.used.slow, at.merging.slow].map(|time| time.as_secs_f64() * 1e6);
        format!("{:.0}; {:.0}", times[0], times[1])
    });
    creates(&row);
    row("seconds to fill and settle", &|at| format!("{:.0}", at.filled_in.as_secs_f64()));
    row("write amplification", &|at| {
        format!("{:.2}", ratio(at.written.iter().sum::<u64>() + at.merge_bytes, at.live_bytes))
    });
    row("  of it mount, merges, server", &|at| {
        let [server, mount] = at.written;
        let parts = [mount, at.merge_bytes, server];
        parts.map(|part| format!("{:.2}", ratio(part, at.live_bytes))).join(", ")
    });
    row("  transactions, KiB of each; merges", &|at| {
        let kib = ratio(at.written[1], at.transactions) / 1024.0;
        format!("{}, {kib:.0}; {}", at.transactions, at.merges)
    });
    row("space used over live bytes; runs alone", &|at| {
        let of = |bytes| ratio(bytes, at.live_bytes);
        format!("{:.2}; {:.2}", of(at.space_bytes), of(at.run_bytes))
    });
    println!("a file created and made durable, by one writer");
    durable(&row, |at| &at.one);
    println!("the same by {WRITERS} writers at a time");
    durable(&row, |at| &at.many);
    println!("server and memory");
    row("server's CPU time per lock message, us", &|at| {
        format!("{:.1}", at.grant.as_secs_f64() * 1e6)
    });
    row("memory carved by mount and server, MiB", &|at| {
        let [server, mount] = at.memory.map(|bytes| bytes as f64 / f64::from(1 << 20));
        format!("{mount:.1}, {server:.1}")
    });
    row("peak memory of the process, MiB", &|at| (at.peak_kib / 1024).to_string());
}

type Value<'a> = dyn Fn(&Figures) -> String + 'a;
type Row<'a> = dyn Fn(&str, &Value<'_>) + 'a;

/// Prints a row of the table: a value for each size.
fn row_of(figures: &[Figures]) -> impl Fn(&str, &Value<'_>) {
    |what, value| {
        let values: Vec<String> =
            figures.iter().map(|figures| format!("{:>22}", value(figures))).collect();
        println!("  {what:<46}{}", values.concat());
    }
}

fn creates(row: &Row<'_>) {
    println!("creates in random order, with a baseline of {INODES_FEW} inodes");
    let rates = |what: &str, of: fn(&CreateRate) -> f64| {
        row(what, &|at| {
            let small = at.small.iter().map(of).sum::<f64>() / at.small.len() as f64;
            format!("{:.0}; {small:.0}; {:.2}", of(&at.pace), of(&at.pace) / small)
        });
    };
    rates("per CPU second; baseline; ratio", |pace| pace.random);
    rates("  one directory after the other", |pace| pace.unpacked);
}

fn reads(row: &Row<'_>, of: fn(&Figures) -> &ColdReads) {
    row("reads; most", &|at| total(of(at)));
    for (kind, (name, _)) in KINDS.iter().enumerate() {
        row(&format!("  {name}"), &|at| of_kind(of(at), kind));
    }
}

fn total(cold: &ColdReads) -> String {
    let of_trees = cold.reads[..KINDS.len() - 1].iter().sum();
    format!("{:.2}; {}", ratio(of_trees, cold.count), cold.most)
}

fn of_kind(cold: &ColdReads, kind: usize) -> String {
    format!("{:.2}; {}", ratio(cold.reads[kind], cold.count), cold.most_of[kind])
}

fn durable(row: &Row<'_>, of: fn(&Figures) -> &Durable) {
    row("files per transaction", &|at| format!("{:.2}", ratio(of(at).files, of(at).transactions)));
    let kib = |bytes: u64, of: u64| ratio(bytes, of) / 1024.0;
    row("KiB written per transaction", &|at| {
        format!("{:.1}", kib(of(at).bytes, of(at).transactions))
    });
    row("KiB merged meanwhile; all, per file", &|at| {
        let Durable { bytes, merge_bytes, transactions, files, .. } = *of(at);
        let of_file = kib(bytes + merge_bytes, files);
        format!("{:.1}; {of_file:.1}", kib(merge_bytes, transactions))
    });
    row("merges per transaction", &|at| {
        format!("{:.2}", ratio(of(at).merges, of(at).transactions))
    });
    row("requests per transaction", &|at| {
        format!("{:.2}", ratio(of(at).requests, of(at).transactions))
    });
    row("flushes per transaction; per file", &|at| {
        let Durable { flushes, transactions, files, .. } = *of(at);
        format!("{:.2}; {:.2}", ratio(flushes, transactions), ratio(flushes, files))
    });
    row("server's CPU time per transaction, us", &|at| {
        format!("{:.0}", of(at).server.as_secs_f64() * 1e6)
    });
}

fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}
