//! The metrics page, in Prometheus' text format 0.0.4.

use crate::volume::device::uuid;
use outrider_core::format::super_block::Super;
use outrider_core::metrics::definitions::{Definition, Kind};
use outrider_hosted::mount::bucket_bound;
use outrider_hosted::sys::escape::plain;
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};
use prometheus::{Encoder, TextEncoder};
use std::time::Duration;

/// The labels and the value of one sample.
pub(super) type Sample<'a> = (&'a [(&'a str, &'a str)], f64);

type Labels<'a> = Vec<(&'a str, &'a str)>;

/// The metric families of one volume.
pub(super) struct Page {
    /// The labels that identify the volume.
    volume: [(&'static str, String); 2],
    families: Vec<MetricFamily>,
}

impl Page {
    pub(super) fn new(volume: &Super) -> Page {
        let uuid = uuid(volume).to_string();
        let label = plain(volume.label());
        Page { volume: [("label", label), ("uuid", uuid)], families: Vec::new() }
    }

    fn metric(&self, labels: &[(&str, &str)]) -> Metric {
        let volume = self.volume.iter().map(|(name, value)| (*name, &value[..]));
        let all = labels.iter().copied().chain(volume);
        let pair = |(name, value): (&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_owned());
            pair.set_value(value.to_owned());
            pair
        };
        Metric::from_label(all.map(pair).collect())
    }

    fn add_family(&mut self, &Definition { name, kind, help }: &Definition, metrics: Vec<Metric>) {
        if metrics.is_empty() {
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(match kind {
            Kind::Gauge => MetricType::GAUGE,
            Kind::Counter => MetricType::COUNTER,
            Kind::Histogram => MetricType::HISTOGRAM,
        });
        family.set_metric(metrics);
        self.families.push(family);
    }

    /// Adds the samples of a gauge or a counter.
    pub(super) fn add(&mut self, definition: &Definition, samples: &[Sample<'_>]) {
        let metric = |(labels, value): &Sample<'_>| {
            let mut metric = self.metric(labels);
            if definition.kind == Kind::Counter {
                let mut counter = Counter::default();
                counter.set_value(*value);
                metric.set_counter(counter);
            } else {
                let mut gauge = Gauge::default();
                gauge.set_value(*value);
                metric.set_gauge(gauge);
            }
            metric
        };
        let metrics = samples.iter().map(metric).collect();
        self.add_family(definition, metrics);
    }

    /// Adds latency histograms. Each item has its labels, its total time in nanoseconds, and
    /// its count per bucket.
    pub(super) fn add_latencies<'a>(
        &mut self,
        definition: &Definition,
        took: impl Iterator<Item = (Labels<'a>, u64, Vec<u64>)>,
    ) {
        let metric = |(labels, sum_ns, counts): (Labels<'a>, u64, Vec<u64>)| {
            let (mut buckets, mut count) = (Vec::new(), 0);
            for (range, here) in counts.into_iter().enumerate() {
                count += here;
                // The encoder adds the last bucket, `+Inf`, from the sample count.
                let Some(end) = bucket_bound(range) else { continue };
                let mut bucket = Bucket::default();
                bucket.set_cumulative_count(count);
                bucket.set_upper_bound(end.as_secs_f64());
                buckets.push(bucket);
            }
            let mut histogram = Histogram::default();
            histogram.set_sample_count(count);
            histogram.set_sample_sum(Duration::from_nanos(sum_ns).as_secs_f64());
            histogram.set_bucket(buckets);
            let mut metric = self.metric(&labels);
            metric.set_histogram(histogram);
            metric
        };
        let metrics = took.map(metric).collect();
        self.add_family(definition, metrics);
    }

    /// Encodes the page.
    pub(super) fn text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        let encoded = TextEncoder::new().encode(&self.families, &mut text);
        encoded.expect("every family has a name and metrics");
        text
    }
}
