//! The table of results over all rounds.

use super::Sample;
use super::applications::APPLICATIONS;
use super::groups::Group;
use super::phases::Phase;
use super::profile::Profile;
use super::systems::Speed;
use std::time::Duration;

/// The samples of each phase, by file system and round.
pub(super) struct Results {
    systems: Vec<String>,
    rows: Vec<Row>,
}

struct Row {
    group: &'static str,
    phase: &'static str,
    threads: usize,
    is_third_use: bool,
    samples: Vec<Vec<Sample>>,
}

impl Results {
    /// An empty table for these file systems. The first is compared with the others.
    pub(super) fn new(systems: Vec<String>) -> Results {
        Results { systems, rows: Vec::new() }
    }

    /// Adds a sample for the file system with the index `system`.
    pub(super) fn add(
        &mut self,
        group: &Group,
        phase: &Phase,
        threads: usize,
        system: usize,
        sample: Sample,
    ) {
        let (group, is_third_use, phase) = (group.name, phase.is_third_use(), phase.name);
        let is_this = |row: &Row| (row.group, row.phase, row.threads) == (group, phase, threads);
        let index = self.rows.iter().position(is_this).unwrap_or_else(|| {
            let samples = vec![Vec::new(); self.systems.len()];
            self.rows.push(Row { group, phase, threads, is_third_use, samples });
            self.rows.len() - 1
        });
        self.rows[index].samples[system].push(sample);
    }

    /// The lines of the table.
    pub(super) fn report(&self, speed: Speed, rounds: u32, time: Duration) -> Vec<String> {
        let (disk, costs) = match speed {
            Speed::Fast => ("fast", "CPU us; context switches"),
            Speed::Slow => ("slow", "CPU us; context switches; device waits; FUSE requests"),
        };
        let mut lines = vec![format!(
            "mount, {disk} disk: {rounds} rounds of {} ms a phase; medians, and quartiles of \
             ratios",
            time.as_millis()
        )];
        let others = || self.systems.iter().skip(1);
        let mut head = format!("  {:<28}{:>8}{:>10}", "phase", "threads", "a second");
        others().for_each(|name| head.push_str(&format!("  {:>20}", format!("/ {name}"))));
        head.push_str(&format!("   {costs}"));
        lines.push(head);
        let mut group = "";
        for row in &self.rows {
            if row.group != group {
                group = row.group;
                lines.push(format!("  {group}"));
            }
            lines.push(row.line(speed));
        }
        lines.extend(self.mean_of_applications());
        lines.push(format!(
            "  the costs of an operation are listed for: {}",
            self.systems.join(", ")
        ));
        lines.extend(self.third_uses(speed));
        lines
    }

    /// The lines of the table that has each file system's totals for a third use.
    fn third_uses(&self, speed: Speed) -> Vec<String> {
        let cell = |samples: &Vec<Sample>| {
            let median = |of: fn(&Sample) -> f64| quartiles(samples.iter().map(of).collect())[1];
            let seconds = || median(|it| it.took.as_secs_f64());
            match speed {
                _ if samples.is_empty() => "-".to_owned(),
                Speed::Fast => format!("{:.3} s", seconds()),
                Speed::Slow => format!("{:.1} MiB {:>6.3} s", median(|it| it.read_mib), seconds()),
            }
        };
        let line = |name: &str, cells: &[String]| {
            cells.iter().fold(format!("  {name:<28}"), |line, cell| format!("{line}  {cell:>20}"))
        };
        let rows = self.rows.iter().filter(|row| row.is_third_use);
        let mut lines = Vec::from_iter(rows.map(|row| {
            line(&format!("  {}", row.phase), &Vec::from_iter(row.samples.iter().map(cell)))
        }));
        if !lines.is_empty() {
            lines.insert(0, line("the whole third use", &self.systems));
        }
        lines
    }

    /// The lines of the first file system's profiles, each over all rounds.
    pub(super) fn profiles(&self) -> Vec<String> {
        let mut lines = vec![
            "profile: FUSE requests for an operation, and percent of all CPUs' time".to_owned(),
            format!("  {:<28}{:>8}{}", "phase", "threads", Profile::head()),
        ];
        for rows in self.rows.chunk_by(|one, next| one.group == next.group) {
            lines.push(format!("  {}", rows[0].group));
            lines.extend(rows.iter().map(Row::profile));
        }
        lines
    }

    /// The geometric means of the applications' median ratios.
    fn mean_of_applications(&self) -> Option<String> {
        let rows: Vec<&Row> = self.rows.iter().filter(|row| row.group == APPLICATIONS).collect();
        let mut line = format!("  {:<46}", "applications, geometric mean");
        for system in 1..self.systems.len() {
            let logs = rows.iter().map(|row| Some(row.ratios(system)?[1].ln()));
            let mean = logs.sum::<Option<f64>>().map(|sum| (sum / rows.len() as f64).exp());
            let cell = mean.map_or("-".to_owned(), |mean| format!("{mean:.2}"));
            line.push_str(&format!("  {cell:>20}"));
        }
        (!rows.is_empty()).then_some(line)
    }
}

impl Row {
    /// The quartiles of the first file system's rates over another's, if that has any.
    fn ratios(&self, system: usize) -> Option<[f64; 3]> {
        let pairs = self.samples[0].iter().zip(&self.samples[system]);
        let ratios: Vec<f64> = pairs.map(|(ours, theirs)| ours.rate / theirs.rate).collect();
        (!ratios.is_empty()).then(|| quartiles(ratios))
    }

    fn profile(&self) -> String {
        let (mut profile, mut count, mut took) = (Profile::default(), 0, Duration::ZERO);
        for sample in &self.samples[0] {
            profile.add(&sample.profile[0], &sample.profile[1]);
            (count, took) = (count + sample.count, took + sample.took);
        }
        let line = profile.line(count, took.as_secs_f64());
        format!("    {:<26}{:>8}{line}", self.phase, self.threads)
    }

    fn line(&self, speed: Speed) -> String {
        let column = |index: usize, of: fn(&Sample) -> f64| -> Vec<f64> {
            self.samples[index].iter().map(of).collect()
        };
        let rate = quartiles(column(0, |sample| sample.rate))[1];
        let digits = usize::from(rate < 100.0);
        let mut line = format!("    {:<26}{:>8}{rate:>10.digits$}", self.phase, self.threads);
        for system in 1..self.samples.len() {
            let cell = match self.ratios(system) {
                Some([low, middle, high]) => format!("{middle:.2} ({low:.2}-{high:.2})"),
                None => "-".to_owned(),
            };
            line.push_str(&format!("  {cell:>20}"));
        }
        let costs = |digits: usize, of: fn(&Sample) -> f64| {
            let cost = |index| match column(index, of) {
                none if none.is_empty() => "-".to_owned(),
                costs => format!("{:.digits$}", quartiles(costs)[1]),
            };
            (0..self.samples.len()).map(cost).collect::<Vec<_>>().join(" ")
        };
        let (cpu_time, switches) =
            (costs(1, |sample| sample.cpu_time), costs(1, |sample| sample.switches));
        line.push_str(&format!("   {cpu_time}; {switches}"));
        if speed == Speed::Slow {
            let (waits, requests) = (costs(3, |it| it.waits), costs(2, |it| it.requests));
            line.push_str(&format!("; {waits}; {requests}"));
        }
        line
    }
}

/// The lower quartile, the median and the upper quartile.
fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| {
        let at = (values.len() - 1) as f64 * f64::from(quarter) / 4.0;
        let (low, high) = (values[at.floor() as usize], values[at.ceil() as usize]);
        low + (high - low) * at.fract()
    })
}

#[cfg(test)]
mod tests {
    use super::quartiles;

    #[test]
    fn quartiles_are_interpolated() {
        assert_eq!(quartiles(vec![3.0, 1.0, 2.0]), [1.5, 2.0, 2.5]);
        assert_eq!(quartiles(vec![7.0]), [7.0; 3]);
    }
}
