// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// NodeFromProto converts a node's record and its link record, which may be nil.
func NodeFromProto(id string, e store.Entry[*pb.NodeRecord], l *pb.LinkRecord) reconcile.Node {
	r := e.Value
	n := reconcile.Node{
		ID: id, Name: r.GetName(), Incarnation: r.GetIncarnation(), Address: r.GetAddress(), Revision: e.Revision,
		Load: r.GetLoadBytesPerSecond(), Link: linkFromProto(l),
		HostMemory: r.GetHostMemoryBytes(), Donate: r.GetDonateBytes(), Disk: r.GetDiskBytesPerSecond(), HostBus: r.GetHostBusBytesPerSecond(),
		BackgroundCopies: r.GetBackgroundCopies(), Decode: r.GetDecodeBytesPerSecond(),
	}
	if r != nil && r.PinnedMemoryBytes != nil {
		n.PageableRAM = n.HostMemory - min(n.HostMemory, r.GetPinnedMemoryBytes())
	}
	if p := r.GetPause(); p != nil {
		n.Pause = &reconcile.Pause{Detail: plaintext.Truncate(p.GetDetail(), clusterstate.MaxMessage, "…"), IsManual: p.GetCause() == pausefile.CauseOwner, IsFinishing: p.GetFinishing()}
	}
	if m := problems.CompareProtocol(r); m != nil {
		n.Pause = &reconcile.Pause{Detail: m.Error(), IsForUpgrade: true}
	}
	for _, p := range l.GetPeers() {
		n.Peers = append(n.Peers, reconcile.PeerLink{Node: p.GetNode(), BytesPerSecond: p.GetBytesPerSecond(), Latency: p.GetRoundTrip().AsDuration().Seconds() / 2})
	}
	n.Rack, n.Island = rackOf(r.GetLabels()), r.GetLabels()[IslandLabel]
	for _, d := range r.GetLost() {
		n.Lost = append(n.Lost, reconcile.Lost{Name: d.GetName(), Reason: plaintext.Truncate(d.GetReason(), clusterstate.MaxMessage, "…")})
		if d.GetOtherUse() != "" {
			n.PausedGPUs = append(n.PausedGPUs, d.GetName())
		}
	}
	for _, d := range r.GetDevices() {
		device := reconcile.Device{
			Name: d.GetName(), Allocatable: d.GetMemoryAllocatableBytes(), Overhead: d.GetOverheadBytes(), Classes: d.GetNumericsClasses(),
			Calibration: d.GetCalibration(), Copy: d.GetMemoryBytesPerSecond(),
			Kind: d.GetKind(), Unified: d.GetUnified(), Apart: d.GetApart(), Simulated: d.GetSimulated(), Model: d.GetModel(), Overlaps: d.GetOverlaps(),
			HostToDevice: d.GetHostToDeviceBytesPerSecond(), DeviceToHost: d.GetDeviceToHostBytesPerSecond(), PageableToDevice: d.GetPageableToDeviceBytesPerSecond(),
		}
		device.Members, device.Trials, device.RecordingVersion = d.GetMemberClasses(), trialsFromProto(d.GetKernels()), d.GetRecordingVersion()
		device.RecordedSuffix, device.Slowdown = d.GetRecordedClassSuffix(), d.GetSlowdown()
		device.OtherUse = d.GetOtherUse()
		device.IsIntegrated = IsIntegratedGPU(r, d)
		for _, u := range d.GetUnlikeRows() {
			device.Unlike = append(device.Unlike, reconcile.Unlike{Model: u.GetModel(), Class: u.GetNumericsClass(), Reason: plaintext.Truncate(u.GetReason(), clusterstate.MaxMessage, "…"), Exchange: u.GetExchange(), Untried: u.GetUntried()})
		}
		for _, p := range d.GetPeers() {
			if r := p.GetBytesPerSecond(); device.Peer == 0 || r < device.Peer {
				device.Peer = r
			}
		}
		for _, x := range d.GetRates() {
			u := x.GetUncertainty()
			device.Rates = append(device.Rates, reconcile.Rates{
				DType: x.GetDtype(), Elements: float64(x.GetElements()), Tokens: float64(x.GetTokens()),
				Uncertainty: reconcile.Uncertainty{Linear: u.GetLinear(), Attention: u.GetAttention(), Expand: u.GetExpand(), Elementwise: u.GetElementwise()},
				Linear:      x.GetLinearFlopsPerSecond(), Int8: x.GetInt8LinearFlopsPerSecond(), Attention: x.GetAttentionFlopsPerSecond(),
				Expand: x.GetExpandBytesPerSecond(), Elementwise: x.GetElementwiseBytesPerSecond(),
				Dequantise: dequantiseRates(x),
			})
		}
		for _, x := range d.GetFeedback() {
			device.Feedback = append(device.Feedback, reconcile.Feedback{DType: x.GetDtype(), Elements: float64(x.GetElements()), Ratio: x.GetRatio(), Kernels: x.GetKernels()})
		}
		n.Devices = append(n.Devices, device)
	}
	return n
}

// IsIntegratedGPU reports whether a device is a GPU in the processor of a node that also has a discrete GPU. The only
// GPU of a machine with unified memory does not count. Any GPU that computes in RAM is taken for integrated.
func IsIntegratedGPU(n *pb.NodeRecord, d *pb.Device) bool {
	isGPU := func(d *pb.Device) bool { return cmp.Or(d.GetKind(), "cpu") != "cpu" }
	isDiscrete := func(d *pb.Device) bool { return isGPU(d) && !d.GetIntegrated() && !d.GetUnified() }
	isLostGPU := func(l *pb.LostDevice) bool { return l.GetName() != "cpu" }
	hasOther := slices.ContainsFunc(n.GetDevices(), isDiscrete) || slices.ContainsFunc(n.GetLost(), isLostGPU)
	return isGPU(d) && !isDiscrete(d) && hasOther
}

// trialsFromProto returns a device's kernel trials by compute dtype, or nil if it has none.
func trialsFromProto(all []*pb.KernelTrial) map[string]kernels.Trials {
	if len(all) == 0 {
		return nil
	}
	out := map[string]kernels.Trials{}
	for _, t := range all {
		out[t.GetDtype()] = append(out[t.GetDtype()], kernels.Trial{
			Kernel: kernels.Kernel{Role: kernels.Role(t.GetRole()), Name: t.GetName()}, DType: t.GetDtype(), Library: t.GetLibrary(),
			Reason: plaintext.Truncate(t.GetReason(), clusterstate.MaxMessage, "…"), Slower: t.GetSlower(), Pending: t.GetPending(),
			Speedup: t.GetSpeedup(), Rate: t.GetRate(), RowAlignment: int(t.GetRowAlignment()),
		})
	}
	return out
}

// dequantiseRates converts the rates of each kind of format. A value that is no rate counts as not measured.
func dequantiseRates(r *pb.Rates) kernels.FormatRates {
	return kernels.NewFormatRates(func(kind kernels.FormatKind) float64 {
		if rate := r.GetDequantiseBytesPerSecond()[string(kind)]; rate >= 1e3 && rate <= 1e17 {
			return rate
		}
		return 0
	})
}

// The labels that give a machine's location.
const (
	rackLabel     = "topology.kubernetes.io/rack"
	shortRack     = "rack"
	zoneLabel     = "topology.kubernetes.io/zone"
	shortZone     = "zone"
	placeDivision = "/"
)

// IslandLabel groups the nodes that may form a multi-node tensor-parallel group by default.
const IslandLabel = "island"

// rackOf returns a machine's rack, prefixed by its zone because two zones may have racks of one
// name. Without a rack it returns the zone.
func rackOf(labels map[string]string) string {
	zone := cmp.Or(labels[zoneLabel], labels[shortZone])
	if rack := cmp.Or(labels[rackLabel], labels[shortRack]); rack != "" {
		return zone + placeDivision + rack
	}
	return zone
}

// linkFromProto returns a node's network link. Its rate is that of the interface, or else the best
// one measured to a peer.
func linkFromProto(l *pb.LinkRecord) *reconcile.Link {
	if l == nil {
		return nil
	}
	out := reconcile.Link{BytesPerSecond: l.GetNicBytesPerSecond(), Latency: l.GetLatency().AsDuration().Seconds()}
	if out.BytesPerSecond == 0 {
		for _, p := range l.GetPeers() {
			out.BytesPerSecond = max(out.BytesPerSecond, p.GetBytesPerSecond())
		}
	}
	return &out
}
