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
	"github.com/distorch/distorch/internal/models/recording"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// stats says what the stage did since it was loaded.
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
	if took := h.switched.Load(); took > 0 {
		s.SwitchTime = durationpb.New(time.Duration(took))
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

// feedback is what the device has learned. It tells an event once, to whoever asks first; the
// stage repeats that until another run begins, so that this one's end has it.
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
		h.news = feedbackEvent{f.Event, h.begun}
	case f != nil && h.news.run == h.begun:
		f.Event = h.news.event
	}
	return f
}

// tierKind is a tier's kind in the record.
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

// tierStats adds where the stage's weights rest and what came from there.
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

// where are the devices and nodes of a tier, as the plan has them.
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
