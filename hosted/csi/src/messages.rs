//! The messages of CSI 1.8 and of kubelet's plugin registration, with the fields that the driver
//! uses. Messages with the same encoding share a type.
#![expect(missing_docs, reason = "the specification describes the fields")]

use prost::Message;
use std::collections::BTreeMap;

/// The values of [`VolumeCapability::access_mode`].
pub mod access_mode {
    pub const SINGLE_NODE_WRITER: i32 = 1;
    pub const SINGLE_NODE_READER_ONLY: i32 = 2;
    pub const MULTI_NODE_READER_ONLY: i32 = 3;
    pub const MULTI_NODE_SINGLE_WRITER: i32 = 4;
    pub const MULTI_NODE_MULTI_WRITER: i32 = 5;
    pub const SINGLE_NODE_SINGLE_WRITER: i32 = 6;
    pub const SINGLE_NODE_MULTI_WRITER: i32 = 7;
}

/// A message without fields, or one whose fields the driver does not read.
#[derive(Clone, PartialEq, Message)]
pub struct Empty {}

/// The reply to kubelet's `GetInfo`.
#[derive(Clone, PartialEq, Message)]
pub struct PluginInfo {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

/// The request of kubelet's `NotifyRegistrationStatus`.
#[derive(Clone, PartialEq, Message)]
pub struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
}

/// The driver's name and version.
#[derive(Clone, PartialEq, Message)]
pub struct GetPluginInfoResponse {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub vendor_version: String,
}

/// Any message whose only field is an enumeration.
#[derive(Clone, PartialEq, Message)]
pub struct Enumerated {
    #[prost(int32, tag = "1")]
    pub value: i32,
}

/// A capability of the plugin or of a service. One field is set.
#[derive(Clone, PartialEq, Message)]
pub struct Capability {
    #[prost(message, optional, tag = "1")]
    pub service: Option<Enumerated>,
    #[prost(message, optional, tag = "2")]
    pub volume_expansion: Option<Enumerated>,
}

/// The reply to each of the three calls that ask for capabilities.
#[derive(Clone, PartialEq, Message)]
pub struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<Capability>,
}

/// The way in which a volume is to be used.
#[derive(Clone, PartialEq, Message)]
pub struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub block: Option<Empty>,
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<Enumerated>,
}

/// The use of a volume as a file system.
#[derive(Clone, PartialEq, Message)]
pub struct MountVolume {
    #[prost(string, tag = "1")]
    pub fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
    #[prost(string, tag = "3")]
    pub volume_mount_group: String,
}

/// The bounds of a size. A bound of 0 is not given.
#[derive(Clone, PartialEq, Message)]
pub struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub required_bytes: i64,
    #[prost(int64, tag = "2")]
    pub limit_bytes: i64,
}

/// A claim, which the specification calls a volume.
#[derive(Clone, PartialEq, Message)]
pub struct Volume {
    #[prost(int64, tag = "1")]
    pub capacity_bytes: i64,
    #[prost(string, tag = "2")]
    pub volume_id: String,
    #[prost(message, optional, tag = "4")]
    pub content_source: Option<VolumeContentSource>,
}

/// The source of a new claim's files. One field is set.
#[derive(Clone, PartialEq, Message)]
pub struct VolumeContentSource {
    #[prost(message, optional, tag = "1")]
    pub snapshot: Option<Identified>,
    #[prost(message, optional, tag = "2")]
    pub volume: Option<Identified>,
}

/// Either kind of source, and the request of `DeleteSnapshot`.
#[derive(Clone, PartialEq, Message)]
pub struct Identified {
    #[prost(string, tag = "1")]
    pub id: String,
}

/// The request of `CreateVolume`.
#[derive(Clone, PartialEq, Message)]
pub struct CreateVolumeRequest {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, optional, tag = "2")]
    pub capacity_range: Option<CapacityRange>,
    #[prost(message, repeated, tag = "3")]
    pub volume_capabilities: Vec<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub parameters: BTreeMap<String, String>,
    #[prost(message, optional, tag = "6")]
    pub volume_content_source: Option<VolumeContentSource>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub mutable_parameters: BTreeMap<String, String>,
}

/// The reply to `CreateVolume`.
#[derive(Clone, PartialEq, Message)]
pub struct CreateVolumeResponse {
    #[prost(message, optional, tag = "1")]
    pub volume: Option<Volume>,
}

/// The request of `DeleteVolume`.
#[derive(Clone, PartialEq, Message)]
pub struct DeleteVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
}

/// The request of `ControllerExpandVolume`.
#[derive(Clone, PartialEq, Message)]
pub struct ControllerExpandVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(message, optional, tag = "2")]
    pub capacity_range: Option<CapacityRange>,
    #[prost(message, optional, tag = "4")]
    pub volume_capability: Option<VolumeCapability>,
}

/// The reply to `ControllerExpandVolume`.
#[derive(Clone, PartialEq, Message)]
pub struct ControllerExpandVolumeResponse {
    #[prost(int64, tag = "1")]
    pub capacity_bytes: i64,
    #[prost(bool, tag = "2")]
    pub node_expansion_required: bool,
}

/// The request of `ValidateVolumeCapabilities`.
#[derive(Clone, PartialEq, Message)]
pub struct ValidateVolumeCapabilitiesRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(message, repeated, tag = "3")]
    pub volume_capabilities: Vec<VolumeCapability>,
}

/// The reply to `ValidateVolumeCapabilities`.
#[derive(Clone, PartialEq, Message)]
pub struct ValidateVolumeCapabilitiesResponse {
    #[prost(message, optional, tag = "1")]
    pub confirmed: Option<Confirmed>,
    #[prost(string, tag = "2")]
    pub message: String,
}

/// The capabilities that a volume has.
#[derive(Clone, PartialEq, Message)]
pub struct Confirmed {
    #[prost(message, repeated, tag = "2")]
    pub volume_capabilities: Vec<VolumeCapability>,
}

/// A time since 1970.
#[derive(Clone, PartialEq, Message)]
pub struct Timestamp {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(int32, tag = "2")]
    pub nanos: i32,
}

/// The snapshot of a claim.
#[derive(Clone, PartialEq, Message)]
pub struct Snapshot {
    #[prost(int64, tag = "1")]
    pub size_bytes: i64,
    #[prost(string, tag = "2")]
    pub snapshot_id: String,
    #[prost(string, tag = "3")]
    pub source_volume_id: String,
    #[prost(message, optional, tag = "4")]
    pub creation_time: Option<Timestamp>,
    #[prost(bool, tag = "5")]
    pub ready_to_use: bool,
}

/// The request of `CreateSnapshot`.
#[derive(Clone, PartialEq, Message)]
pub struct CreateSnapshotRequest {
    #[prost(string, tag = "1")]
    pub source_volume_id: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub parameters: BTreeMap<String, String>,
}

/// The reply to `CreateSnapshot`, and an entry in that to `ListSnapshots`.
#[derive(Clone, PartialEq, Message)]
pub struct SnapshotEntry {
    #[prost(message, optional, tag = "1")]
    pub snapshot: Option<Snapshot>,
}

/// The request of `ListSnapshots`.
#[derive(Clone, PartialEq, Message)]
pub struct ListSnapshotsRequest {
    #[prost(int32, tag = "1")]
    pub max_entries: i32,
    #[prost(string, tag = "2")]
    pub starting_token: String,
    #[prost(string, tag = "3")]
    pub source_volume_id: String,
    #[prost(string, tag = "4")]
    pub snapshot_id: String,
}

/// The reply to `ListSnapshots`.
#[derive(Clone, PartialEq, Message)]
pub struct ListSnapshotsResponse {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<SnapshotEntry>,
    #[prost(string, tag = "2")]
    pub next_token: String,
}

/// The reply to `NodeGetInfo`.
#[derive(Clone, PartialEq, Message)]
pub struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    pub node_id: String,
}

/// The request of `NodePublishVolume`.
#[derive(Clone, PartialEq, Message)]
pub struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
}

/// The request of `NodeUnpublishVolume` and of `NodeGetVolumeStats`.
#[derive(Clone, PartialEq, Message)]
pub struct TargetRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

/// The reply to `NodeGetVolumeStats`.
#[derive(Clone, PartialEq, Message)]
pub struct NodeGetVolumeStatsResponse {
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<VolumeUsage>,
    #[prost(message, optional, tag = "2")]
    pub volume_condition: Option<VolumeCondition>,
}

/// The usage of bytes (unit 1) or inodes (unit 2).
#[derive(Clone, PartialEq, Message)]
pub struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub available: i64,
    #[prost(int64, tag = "2")]
    pub total: i64,
    #[prost(int64, tag = "3")]
    pub used: i64,
    #[prost(int32, tag = "4")]
    pub unit: i32,
}

/// The health of a target.
#[derive(Clone, PartialEq, Message)]
pub struct VolumeCondition {
    #[prost(bool, tag = "1")]
    pub abnormal: bool,
    #[prost(string, tag = "2")]
    pub message: String,
}

impl Capabilities {
    /// The capabilities with these numbers.
    pub(crate) fn of(numbers: &[i32]) -> Capabilities {
        let one =
            |&value| Capability { service: Some(Enumerated { value }), volume_expansion: None };
        Capabilities { capabilities: numbers.iter().map(one).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(message: &impl Message) -> String {
        message.encode_to_vec().iter().flat_map(|it| [it >> 4, it & 15]).map(digit).collect()
    }

    fn digit(value: u8) -> char {
        char::from_digit(value.into(), 16).unwrap()
    }

    /// The expected bytes are those of protoc, with the definitions of CSI 1.3.
    #[test]
    fn messages_for_snapshots_have_the_encoding_of_the_specification() {
        let [s, t, v] = ["s", "t", "v"].map(String::from);
        let snapshot = Some(Snapshot {
            size_bytes: 1,
            snapshot_id: s.clone(),
            source_volume_id: v.clone(),
            creation_time: Some(Timestamp { seconds: 2, nanos: 3 }),
            ready_to_use: true,
        });
        let (parameters, name) = ([("k".into(), "p".into())].into(), "n".into());
        let create = CreateSnapshotRequest { source_volume_id: v.clone(), name, parameters };
        assert_eq!(hex(&create), "0a017612016e22060a016b120170");
        let entries = vec![SnapshotEntry { snapshot }];
        let page = ListSnapshotsResponse { entries, next_token: t.clone() };
        assert_eq!(hex(&page), "0a120a1008011201731a01762204080210032801120174");
        let list = ListSnapshotsRequest {
            max_entries: 1,
            starting_token: t,
            source_volume_id: v.clone(),
            snapshot_id: s.clone(),
        };
        assert_eq!(hex(&list), "08011201741a0176220173");
        let source = VolumeContentSource { snapshot: Some(Identified { id: s }), volume: None };
        let create = CreateVolumeRequest { volume_content_source: Some(source), ..<_>::default() };
        assert_eq!(hex(&create), "32050a030a0173");
        let source = VolumeContentSource { snapshot: None, volume: Some(Identified { id: v }) };
        let volume = Volume { content_source: Some(source), ..Volume::default() };
        assert_eq!(hex(&volume), "220512030a0176");
    }
}
