//! A process that serves CSI, and calls to it.

use outrider_cluster::process::{Process, TIMEOUT, until};
use outrider_csi::messages::*;
use prost::Message;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::process::Command;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

pub(crate) const MIB: i64 = 1 << 20;

pub(crate) struct Plugin {
    pub(crate) process: Process,
    pub(crate) socket: Socket,
}

impl Plugin {
    pub(crate) fn start(command: &mut Command, socket: PathBuf) -> Plugin {
        let mut process = Process::start(command.arg("--socket").arg(&socket));
        process.expect_line("serving CSI");
        Plugin { process, socket: Socket(socket) }
    }
}

impl std::ops::Deref for Plugin {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        &self.socket
    }
}

#[derive(Clone)]
pub(crate) struct Socket(pub(crate) PathBuf);

impl Socket {
    pub(crate) fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<R, Status> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let endpoint = Endpoint::from_shared(format!("unix://{}", self.0.display())).unwrap();
            // The form of authority that kubelet sends.
            let endpoint = endpoint.origin("http://%2Fregistry%2Fdriver@csi.sock".parse().unwrap());
            let mut client = tonic::client::Grpc::new(endpoint.timeout(TIMEOUT).connect_lazy());
            client.ready().await.unwrap();
            let (path, codec) = (method.parse().unwrap(), tonic_prost::ProstCodec::default());
            Ok(client.unary(Request::new(request), path, codec).await?.into_inner())
        })
    }

    pub(crate) fn create_with(
        &self,
        name: &str,
        change: impl FnOnce(&mut CreateVolumeRequest),
    ) -> Result<Volume, Status> {
        let mut request = CreateVolumeRequest {
            name: name.into(),
            capacity_range: range(MIB, 0),
            volume_capabilities: vec![capability(5, "", "")],
            ..Default::default()
        };
        change(&mut request);
        let reply: CreateVolumeResponse = self.call("/csi.v1.Controller/CreateVolume", request)?;
        Ok(reply.volume.unwrap())
    }

    /// Creates a claim of 1 MiB, and returns its id.
    pub(crate) fn create(&self, name: &str) -> Result<String, Status> {
        self.create_with(name, |_| ()).map(|volume| volume.volume_id)
    }

    pub(crate) fn delete(&self, id: &str) -> Result<(), Status> {
        self.call("/csi.v1.Controller/DeleteVolume", DeleteVolumeRequest { volume_id: id.into() })
    }

    pub(crate) fn expand(&self, id: &str, bytes: i64) -> Result<i64, Status> {
        let request = ControllerExpandVolumeRequest {
            volume_id: id.into(),
            capacity_range: range(bytes, 0),
            volume_capability: None,
        };
        let reply = self.call("/csi.v1.Controller/ControllerExpandVolume", request);
        reply.map(|it: ControllerExpandVolumeResponse| it.capacity_bytes)
    }

    /// Asks once for a snapshot of a claim.
    pub(crate) fn try_snapshot(&self, name: &str, source: &str) -> Result<Snapshot, Status> {
        let (name, source_volume_id) = (name.into(), source.into());
        let request = CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
        let reply = self.call("/csi.v1.Controller/CreateSnapshot", request);
        reply.map(|it: SnapshotEntry| it.snapshot.unwrap())
    }

    /// Repeats that until the snapshot is ready or has failed, as the sidecar does.
    pub(crate) fn snapshot(&self, name: &str, source: &str) -> Result<Snapshot, Status> {
        let is_final = |it: &Snapshot| it.ready_to_use;
        until("a snapshot", || {
            final_result(self.try_snapshot(name, source)).filter(|it| it.iter().all(is_final))
        })
    }

    pub(crate) fn delete_snapshot(&self, id: &str) -> Result<(), Status> {
        self.call("/csi.v1.Controller/DeleteSnapshot", Identified { id: id.into() })
    }

    /// Asks once for a claim from the snapshot or the claim with this id.
    pub(crate) fn try_copy(&self, name: &str, source: &str, bytes: i64) -> Result<Volume, Status> {
        let id = |is_snapshot| {
            (source.contains('@') == is_snapshot).then(|| Identified { id: source.into() })
        };
        let source = Some(VolumeContentSource { snapshot: id(true), volume: id(false) });
        let created = self.create_with(name, |it| {
            (it.capacity_range, it.volume_content_source) = (range(bytes, 0), source.clone());
        });
        created.inspect(|it| assert_eq!(it.content_source, source))
    }

    /// Repeats that until the claim exists or has failed.
    pub(crate) fn copy(&self, name: &str, source: &str, bytes: i64) -> Result<Volume, Status> {
        until("a claim", || final_result(self.try_copy(name, source, bytes)))
    }

    pub(crate) fn publish_as(
        &self,
        id: &str,
        target: &Path,
        capability: VolumeCapability,
        readonly: bool,
    ) -> Result<(), Status> {
        let request = NodePublishVolumeRequest {
            volume_id: id.into(),
            target_path: target.to_str().unwrap().into(),
            volume_capability: Some(capability),
            readonly,
        };
        self.call("/csi.v1.Node/NodePublishVolume", request)
    }

    pub(crate) fn publish(&self, id: &str, target: &Path) -> Result<(), Status> {
        self.publish_as(id, target, capability(5, "", ""), false)
    }

    /// For a pod without `readOnly`. Like kubelet, it repeats the call while the mount starts.
    pub(crate) fn publish_read_only(&self, id: &str, target: &Path) {
        until("a read-only target", || {
            let result = self.publish_as(id, target, capability(5, "ro", ""), false);
            result.map_err(|error| assert_eq!(error.code(), Code::Unavailable, "{error}")).ok()
        });
    }

    pub(crate) fn unpublish(&self, id: &str, target: &Path) -> Result<(), Status> {
        self.call("/csi.v1.Node/NodeUnpublishVolume", about(id, target))
    }

    pub(crate) fn stats(
        &self,
        id: &str,
        target: &Path,
    ) -> Result<NodeGetVolumeStatsResponse, Status> {
        self.call("/csi.v1.Node/NodeGetVolumeStats", about(id, target))
    }

    /// The usage of a healthy target. On a loaded machine, the plugin's own timeout may come first.
    pub(crate) fn usage(&self, id: &str, target: &Path) -> Vec<VolumeUsage> {
        until("a healthy target", || {
            let stats = self.stats(id, target).unwrap();
            (!stats.volume_condition.unwrap().abnormal).then_some(stats.usage)
        })
    }

    /// The message of an abnormal condition.
    pub(crate) fn problem(&self, id: &str, target: &Path) -> Option<String> {
        let condition = self.stats(id, target).unwrap().volume_condition.unwrap();
        condition.abnormal.then_some(condition.message)
    }
}

fn final_result<T>(result: Result<T, Status>) -> Option<Result<T, Status>> {
    let code = result.as_ref().err().map(Status::code);
    (!matches!(code, Some(Code::Aborted | Code::Unavailable))).then_some(result)
}

fn about(id: &str, target: &Path) -> TargetRequest {
    TargetRequest { volume_id: id.into(), path: target.to_str().unwrap().into() }
}

pub(crate) fn range(required_bytes: i64, limit_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes, limit_bytes })
}

pub(crate) fn capability(mode: i32, flags: &str, group: &str) -> VolumeCapability {
    let mount_flags = flags.split_whitespace().map(str::to_owned).collect();
    let mount = MountVolume { mount_flags, volume_mount_group: group.into(), fs_type: "".into() };
    VolumeCapability {
        block: None,
        mount: Some(mount),
        access_mode: Some(Enumerated { value: mode }),
    }
}

#[track_caller]
pub(crate) fn fails<T: Debug>(result: Result<T, Status>, code: Code) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), code, "{error}");
}
