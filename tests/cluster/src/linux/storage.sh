# The shared disk: a virtio disk of each host, or an iSCSI or NVMe target in a guest of its own.
# DISK is its kind. If PATHS is 2, the target listens on two addresses, and each host connects to
# both. For iSCSI, each address is a target port of its own. Unless MIB is 0, the target serves a
# device-mapper table of that size. LAYER is empty, or the hosts put luks or lvm on the disk.

IQN=iqn.2003-01.test.outrider
NQN=nqn.2014-08.test.outrider
PORTALS=$(echo 10.78.0.9 10.78.0.19 | cut -d' ' -f-$PATHS)
KEY=/etc/cryptsetup-keys.d/data.key
case $DISK$PATHS in
    virtio*) DEVICE=/dev/vdb ;;
    iscsi1) DEVICE=/dev/sda ;;
    iscsi2) DEVICE=/dev/mapper/mpatha ;;
    nvme*) DEVICE=/dev/nvme0n1 ;;
esac

# Makes this guest serve its virtio disk.
serve() {
    ip address add 10.78.0.19/24 dev $(ip -o address show to 10.78.0.9 | cut -d' ' -f2)
    store=/dev/vdb
    if [ $MIB != 0 ]; then
        dmsetup create disk --table "0 $((MIB << 11)) linear $store 0"; store=/dev/mapper/disk
    fi
    serve_$DISK
}

# Gives the target's table a size in MiB, and a device-mapper target.
remap() {
    dmsetup load disk --table "0 $(($1 << 11)) $2"; dmsetup resume --nolockfs --noudevsync disk
}

# Makes a host with two paths see that this device has this size in MiB.
rescan() {
    until [ $(blockdev --getsz $1) = $(($2 << 11)) ]; do
        case $DISK in
            iscsi) echo 1 | tee /sys/block/sd*/device/rescan; multipathd resize map mpatha ;;
            nvme) for controller in /dev/nvme?; do nvme ns-rescan $controller; done ;;
        esac || sleep 1
    done
}

# Fails a host's first path at once, with its requests in flight, and keeps it from reconnecting.
fail_path() {
    ip route add unreachable 10.78.0.9; ss --kill dst 10.78.0.9
}

restore_path() {
    ip route delete unreachable 10.78.0.9
}

# Connects a host that has just booted, and waits for the disk.
attach() {
    case $DISK$PATHS in
        iscsi1) attach_iscsi ;;
        iscsi2) start_multipath; attach_iscsi ;;
        nvme*) attach_nvme ;;
    esac
    timeout 120 sh -c "until [ -b $DEVICE ]; do sleep 0.2; done"
    udevadm settle
}

# A host keeps a key that an incident has given it.
write_key() {
    [ ! -e $KEY ] || return 0
    mkdir -p ${KEY%/*}; (umask 77; echo 'not a secret' > $KEY); sync
}

# Puts the layer on an empty disk. Only one host does that.
make_layer() {
    case $LAYER in
        luks)
            write_key
            cryptsetup luksFormat -q --sector-size 4096 --pbkdf pbkdf2 \
                --pbkdf-force-iterations 1000 $DEVICE $KEY ;;
        lvm) vgcreate shared $DEVICE; lvcreate -y -an -Zn -n data -L 1536M shared ;;
    esac
}

# Opens the layer on this host. The last line of output names the device for the volume.
open_layer() {
    case $LAYER in
        luks)
            write_key; device=/dev/mapper/data
            cryptsetup open --allow-discards --key-file $KEY $DEVICE data ;;
        lvm) device=/dev/mapper/shared-data; lvchange -ay shared/data ;;
        *) device=$DEVICE ;;
    esac
    udevadm settle; echo $device
}

serve_iscsi() {
    modprobe -a target_core_iblock iscsi_target_mod
    cd /sys/kernel/config/target; mkdir -p $(cat dbroot)/pr iscsi core/iblock_0/disk
    disk=$PWD/core/iblock_0/disk
    echo -n udev_path=$store > $disk/control; echo outrider > $disk/wwn/vpd_unit_serial
    echo 1 > $disk/enable
    # With UNMAP alone, Linux 7.3.8 leaves discards disabled on the hosts.
    echo $((MIB != 0)) | tee $disk/attrib/emulate_tp{u,ws}
    for portal in $PORTALS; do
        port=/sys/kernel/config/target/iscsi/$IQN:disk/tpgt_${portal##*.}; mkdir -p $port; cd $port
        mkdir lun/lun_0; ln -s $disk lun/lun_0/disk; echo 0 > attrib/authentication
        for host in 1 2 3 8; do
            mkdir -p acls/$IQN:host$host/lun_0
            ln -s $PWD/lun/lun_0 acls/$IQN:host$host/lun_0/disk
        done
        mkdir np/$portal:3260; echo 1 > enable
    done
}

serve_nvme() {
    modprobe nvmet-tcp
    cd /sys/kernel/config/nvmet; subsystem=$PWD/subsystems/$NQN:disk
    mkdir -p $subsystem/namespaces/1; echo 1 > $subsystem/attr_allow_any_host
    echo -n $store > $subsystem/namespaces/1/device_path
    echo 1 > $subsystem/namespaces/1/resv_enable; echo 1 > $subsystem/namespaces/1/enable
    for portal in $PORTALS; do
        port=ports/${portal##*.}; mkdir $port
        echo tcp > $port/addr_trtype; echo ipv4 > $port/addr_adrfam
        echo 4420 > $port/addr_trsvcid
        echo $portal > $port/addr_traddr; ln -s $subsystem $port/subsystems/
    done
}

attach_iscsi() {
    echo InitiatorName=$IQN:$HOSTNAME > /etc/iscsi/initiatorname.iscsi
    systemctl start iscsid
    for portal in $PORTALS; do
        iscsiadm -m node -T $IQN:disk -p $portal -o new
        iscsiadm -m node -T $IQN:disk -p $portal -l
    done
}

attach_nvme() {
    modprobe nvme-tcp
    for portal in $PORTALS; do
        nvme connect -t tcp -a $portal -s 4420 -n $NQN:disk -q $NQN:$HOSTNAME \
            -I $(cat /sys/class/dmi/id/product_uuid)
    done
}

start_multipath() {
    cat > /etc/multipath.conf <<END
defaults {
    user_friendly_names yes
    find_multipaths no
    path_grouping_policy group_by_prio
    no_path_retry 12
}
blacklist {
    devnode ^vd
}
END
    modprobe -a dm_multipath dm_service_time scsi_dh_alua; systemctl start multipathd
}
