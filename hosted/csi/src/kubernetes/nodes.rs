//! The nodes that have the disk.

use serde_json::{Value, json};

#[derive(Debug, clap::Args)]
pub(crate) struct Nodes {
    /// A label of the nodes that have the disk. Pods with a new claim run only there.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    #[arg(env = "OUTRIDER_NODE_LABELS", value_delimiter = ',')]
    node_label: Vec<(String, String)>,
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("a label is KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Nodes {
    /// The field `nodeAffinity` of a PersistentVolume, or null.
    pub(crate) fn affinity(&self) -> Value {
        let term =
            |(key, value): &(_, _)| json!({ "key": key, "operator": "In", "values": [value] });
        let terms: Vec<Value> = self.node_label.iter().map(term).collect();
        let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": terms }] });
        (!terms.is_empty()).then(|| json!({ "required": required })).into()
    }
}
