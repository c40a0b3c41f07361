// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/recording"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// stats returns the stage's statistics since it was loaded.
func (h *Hosted) stats(runID string) *pb.StageStats {
	facts, st := h.server.cfg.Facts, h.plan.Stages[h.key.stage]
	used, peak, _ := h.session.Account()
	device := h.session.Device()
	s := &pb.StageStats{
		Run: runID, Node: st.Node, NodeName: facts.NodeName, Pid: facts.PID, Isa: device.ISA, Threads: uint32(device.Threads),
		Device: st.Device, Stage: h.key.stage,
		BlocksRun: h.blocksRun.Load(), Forwards: h.forwards.Load(), Compute: durationpb.New(time.Duration(h.compute.Load())),
		AccountBytes: uint64(used), AccountPeakBytes: uint64(peak),
		FirstBlock: st.FirstBlock, Blocks: st.Blocks, NumericsClass: st.NumericsClass,
	}
	need, hostNeed := h.server.needs(h.session)
	s.AccountNeedBytes = uint64(need)
	if !device.Unified {
		s.HostNeedBytes = uint64(hostNeed)
		host, hostPeak, _ := h.session.HostAccount()
		s.HostBytes, s.HostPeakBytes = uint64(host), uint64(hostPeak)
	}
	if n := h.forwards.Load(); n > 0 {
		s.ForwardSeconds = time.Duration(h.compute.Load()).Seconds() / float64(n)
	}
	if s.Idle = h.stage.Idle(); h.shared != nil {
		s.Members = h.shared.Members()
	}
	if took := h.turns.switchTime(); took > 0 {
		s.SwitchTime = durationpb.New(took)
	}
	s.LentBytes = uint64(h.server.Lent(st.Device))
	h.tierStats(s)
	if facts.Memory != nil {
		s.VmHwmBytes = facts.Memory()
	}
	s.Feedback = h.feedback(st.Device, st.Kernels)
	h.mu.Lock()
	defer h.mu.Unlock()
	s.OpenRuns = uint32(len(h.runs))
	return s
}

// feedbackEvent is a feedback event and the number of the last run that had started.
type feedbackEvent struct {
	event string
	run   uint64
}

// feedback returns the device's correction factor. The callback reports each event only once, to
// its first caller. The stage therefore repeats the event until another run begins, so that the
// statistics at the end of this run include it.
func (h *Hosted) feedback(device, kernels string) *pb.Feedback {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.plan.Recorded != nil {
		kernels = recording.FeedbackKernels(kernels)
	}
	var f *pb.Feedback
	if cfg := &h.server.cfg; cfg.KernelFeedback != nil {
		f = cfg.KernelFeedback(device, h.plan.Dtype, kernels, h.activation())
	} else if cfg.Feedback != nil && kernels == "" {
		f = cfg.Feedback(device, h.plan.Dtype, h.activation())
	}
	switch {
	case f.GetEvent() != "":
		h.lastEvent = feedbackEvent{f.Event, h.begun}
	case f != nil && h.lastEvent.run == h.begun:
		f.Event = h.lastEvent.event
	}
	return f
}

// tierKind converts a kind of memory tier to its protobuf value.
func tierKind(k offload.Kind) pb.BlockTier_Kind {
	switch k {
	case offload.Device:
		return pb.BlockTier_DEVICE
	case offload.Donor:
		return pb.BlockTier_DONOR
	case offload.RAM:
		return pb.BlockTier_RAM
	case offload.Remote:
		return pb.BlockTier_REMOTE
	case offload.Disk:
		return pb.BlockTier_DISK
	}
	return pb.BlockTier_KIND_UNSPECIFIED
}

// tierStats adds the weights that each memory tier holds, and the transfers from that tier.
func (h *Hosted) tierStats(s *pb.StageStats) {
	resting, traffic := h.stage.Resting(), h.stage.Traffic()
	for _, k := range offload.Kinds() {
		r, t := resting[k], traffic[k]
		if r.Bytes == 0 && t.Uses == 0 {
			continue
		}
		s.Tiers = append(s.Tiers, &pb.TierStats{
			Kind: tierKind(k), Where: h.where(tierKind(k)), Blocks: uint32(r.Blocks), Bytes: uint64(r.Bytes),
			StreamedBytes: uint64(t.Streamed), StreamedBlocks: t.Uses, Hits: t.Hits, Stall: durationpb.New(t.Stall),
		})
	}
	s.Stall = durationpb.New(traffic.Total().Stall)
}

// where returns the names of a tier's devices or nodes, from the plan.
func (h *Hosted) where(kind pb.BlockTier_Kind) string {
	st := h.plan.Stages[h.key.stage]
	if kind == pb.BlockTier_DEVICE {
		return st.Device
	}
	var names []string
	for _, t := range st.Tiers {
		name := t.Device
		if kind == pb.BlockTier_REMOTE {
			name = cmp.Or(t.NodeName, t.Node)
		}
		if t.Kind == kind && name != "" && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return strings.Join(names, ", ")
}
