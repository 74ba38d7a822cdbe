//! The descriptors, threads and memory of mounts and servers, sampled while the workers are held.

use super::hosts::Hosts;
use outrider_cluster::Failure;
use std::collections::BTreeMap;
use std::time::Instant;

/// Prints a line for each process of the host: the fields of a [`Sample`], and its arguments.
const SAMPLE: &str = r#"for pid in $(pgrep --ns $$ --nslist net outrider); do
    files=(/proc/$pid/fd/*) threads=(/proc/$pid/task/*)
    [[ $(< /proc/$pid/status) =~ RssAnon:[^0-9]*([0-9]+) ]] || continue
    mapfile -d '' words < /proc/$pid/cmdline
    echo $pid ${#files[@]} ${#threads[@]} ${BASH_REMATCH[1]} "${words[@]}"
done"#;
/// What is measured, and the growth from one third of a run to the next that is no leak.
const MEASURES: [(&str, u64); 3] = [("descriptors", 8), ("threads", 8), ("KiB", 8 << 10)];

pub(super) struct Sample {
    pub(super) pid: u64,
    values: [u64; 3],
    at: Instant,
}

/// The host's `mount` and `server`. Of several processes, that is the one with the most threads.
pub(super) fn sample(
    hosts: &dyn Hosts,
    host: usize,
) -> Result<BTreeMap<&'static str, Sample>, Failure> {
    let parse = |line: &str| {
        let numbers: Vec<u64> = line.split(' ').map_while(|it| it.parse().ok()).collect();
        let [pid, values @ ..]: [u64; 4] = numbers.try_into().ok()?;
        let role = ["server", "mount"].into_iter().find(|role| line.contains(role))?;
        Some((role, Sample { pid, values, at: Instant::now() }))
    };
    let mut samples: Vec<_> = hosts.sh(host, SAMPLE)?.lines().filter_map(parse).collect();
    samples.sort_by_key(|(_, it)| (it.values[1], it.values[2]));
    Ok(samples.into_iter().collect())
}

/// All samples, by role and host.
#[derive(Default)]
pub(super) struct Usage(BTreeMap<(&'static str, usize), Vec<Sample>>);

impl Usage {
    /// Samples `count` hosts. Each must have processes in this many `roles`.
    pub(super) fn record(
        &mut self,
        hosts: &dyn Hosts,
        count: usize,
        roles: usize,
    ) -> Result<(), Failure> {
        for host in 0..count {
            let samples = sample(hosts, host)?;
            if samples.len() < roles {
                return Err(Failure(format!("host {host} runs only {:?}", samples.keys())));
            }
            samples
                .into_iter()
                .for_each(|(role, it)| self.0.entry((role, host)).or_default().push(it));
        }
        Ok(())
    }

    /// Prints, for each node's longest-lived process, the lowest values in each third of its life.
    /// Returns the nodes that were restarted, and the values that have grown in both steps.
    pub(super) fn report(&self) -> Vec<String> {
        let mut findings = Vec::new();
        for ((role, host), samples) in &self.0 {
            let lives = samples.chunk_by(|one, next| one.pid == next.pid);
            let life = lives.max_by_key(|it| it.len()).expect("it has a sample");
            let count = life.len();
            findings
                .extend((count < samples.len()).then(|| format!("{role} {host} was restarted")));
            let mut line = format!("{role} {host} in {:.0?}", life[count - 1].at - life[0].at);
            for (index, (what, slack)) in MEASURES.into_iter().enumerate() {
                let [first, second, third] = [0, 1, 2].map(|nth| {
                    let part = &life[nth * count / 3..((nth + 1) * count).div_ceil(3)];
                    part.iter().map(|it| it.values[index]).min().unwrap_or(0)
                });
                line += &format!(", {what} {first} {second} {third}");
                if second > first + slack && third > second + slack {
                    findings.push(format!("{role} {host} has ever more {what}"));
                }
            }
            println!("torture: {line}");
        }
        findings
    }
}
