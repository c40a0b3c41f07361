// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// The recorded model is a chain of linear layers with 25.8 GB of weights. FLUX.1-dev has 23.8 GB.
const (
	largeBlocks = 48
	largeWidth  = 16384
	largeTokens = 4096
)

// largeCluster has the PCs den and attic on 1 Gbit/s. Both have the file of a large model.
type largeCluster struct {
	*cluster
	co *Coordinator
}

func newLargeCluster(t *testing.T) *largeCluster {
	c := &largeCluster{cluster: newCluster(t)}
	c.co = c.new("one:1")
	c.co.cfg.FileHeader = func(context.Context, string, string, *pb.FileHeaderRequest) (*pb.FileHeaderResponse, error) {
		h := &pb.FileHeaderResponse{}
		for i := range largeBlocks {
			name := fmt.Sprintf("blocks.%d.weight", i)
			h.Tensors = append(h.Tensors, &pb.FileTensor{Name: name, Dtype: "BF16", Shape: []int64{largeWidth, largeWidth}})
		}
		return h, nil
	}
	put(c.cluster, store.ModelKey(chainFile), modelRecord(chainFile, "flux.safetensors", dev, tensor.BF16))
	for _, name := range []string{"den", "attic"} {
		link := linkRecord(name)
		link.NicBytesPerSecond = 117e6
		put(c.cluster, store.LinkKey("n-"+name), link)
		put(c.cluster, store.HolderKey(chainFile, "n-"+name), &pb.HolderRecord{Model: chainFile, Node: "n-" + name})
	}
	return c
}

// equip registers a PC with the speed of an RTX 3060. disk is in bytes per second.
func (c *largeCluster) equip(name string, gpu, ram uint64, disk float64, changes ...func(*pb.NodeRecord)) {
	n := nodeRecord(name, float64(gpu))
	n.HostMemoryBytes = ram
	n.DonateBytes = ram
	n.DiskBytesPerSecond = disk
	d := n.Devices[0]
	d.Name = "cuda:0"
	d.Kind = "cuda"
	d.HostToDeviceBytesPerSecond = 20e9
	d.RecordingVersion = recording.Version
	for _, r := range d.Rates {
		r.LinearFlopsPerSecond = 23e12
		r.AttentionFlopsPerSecond = 23e12
		r.ElementwiseBytesPerSecond = 3e11
	}
	for _, change := range changes {
		change(n)
	}
	put(c.cluster, store.NodeKey("n-"+name), n)
}

func (c *largeCluster) recordChain() *recording.Graph {
	layout := []any{"bfloat16", []int{largeTokens, largeWidth}, []int{largeWidth, 1}, 0}
	call := map[string]any{"op": "linear.default", "args": []any{}, "results": []any{[]any{layout, nil}}}
	var weights, ops []any
	for i := range largeBlocks {
		weights = append(weights, []any{0, fmt.Sprintf("blocks.%d.weight", i), "bfloat16", []int{largeWidth, largeWidth}})
		ops = append(ops, []int{0, largeBlocks + i, i})
	}
	text, _ := json.Marshal(map[string]any{
		"version": 1, "files": []string{chainFile}, "calls": []any{call}, "weights": weights,
		"inputs": []any{layout}, "ops": ops, "outputs": []int{2 * largeBlocks},
	})
	g, err := recording.Parse(text)
	if err != nil {
		c.Fatal(err)
	}
	return g
}

// acquire sends the request of a replaced loader for a sampling with guidance, and returns the plan.
func (c *largeCluster) acquire(isRecorded bool) (*pb.Plan, error) {
	req := AcquireRequest{
		Spec: spec("comfy-flux", chainFile), Lock: &sync.Mutex{}, Demand: &pb.Demand{Ready: 2, Expected: 40},
		Enter: func([]string, bool) error { return nil },
	}
	req.Spec.Workload.InFlight = 2
	if isRecorded {
		req.Spec = &pb.DeploymentSpec{Name: "comfy-flux", Recorded: &pb.RecordedModel{Part: reconcile.PartDiffusion}}
		req.Recordings.Graphs = []*recording.Graph{c.recordChain()}
	}
	req.Spec.Precision = "comfyui"
	name, err := c.co.Acquire(OnBehalf(c.Context(), "comfy"), req)
	if err != nil {
		return nil, err
	}
	defer c.hold(c.co, "comfy", name)()
	st := c.until("a plan", func(st *store.State) bool { return len(st.Plans[name].Value.GetStages()) > 0 })
	return st.Plans[name].Value, nil
}

func TestModelLargerThanEachPCIsSplitAndOffloaded(t *testing.T) {
	for _, isRecorded := range []bool{false, true} {
		for _, disk := range []float64{0, 5e8} {
			t.Run(fmt.Sprintf("recorded %v, disk %g", isRecorded, disk), func(t *testing.T) {
				simulate(t, func(t *testing.T) {
					c := newLargeCluster(t)
					c.equip("den", 8e9, 8e9, disk)
					c.equip("attic", 8e9, 8e9, disk)
					c.start(c.co)
					p, err := c.acquire(isRecorded)
					if err != nil {
						t.Fatal(err)
					}
					if got := slices.Compact(stageNames(p)); !slices.Equal(got, []string{"attic", "den"}) {
						t.Fatalf("the stages are on %v", got)
					}
					for _, s := range p.Stages {
						tiers := map[pb.BlockTier_Kind]uint64{}
						for _, tier := range s.Tiers {
							tiers[tier.Kind] += tier.Bytes
						}
						if s.Head && s.Tail || tiers[pb.BlockTier_RAM] == 0 {
							t.Errorf("%s has %d blocks, and offloads %v", s.NodeName, s.Blocks, tiers)
						}
					}
				})
			})
		}
	}
}

func TestRefusalOfALargeModelSaysWhatWouldFit(t *testing.T) {
	advice := regexp.MustCompile(`\(([\d.]+) GB more on (den|attic) would do\)`)
	for _, isRecorded := range []bool{false, true} {
		t.Run(fmt.Sprint("recorded ", isRecorded), func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				c := newLargeCluster(t)
				c.equip("den", 8e9, 4e9, 0)
				c.equip("attic", 8e9, 4e9, 0)
				c.start(c.co)
				_, err := c.acquire(isRecorded)
				refusal, _ := errors.AsType[*InfeasibleError](err)
				if refusal == nil || !advice.MatchString(refusal.Reason) {
					t.Fatalf("the error is %v", err)
				}
				t.Log(refusal)
				match := advice.FindStringSubmatch(refusal.Reason)
				gigabytes, _ := strconv.ParseFloat(match[1], 64)
				c.equip(match[2], 8e9+uint64(gigabytes*1e9), 4e9, 0)
				if _, err := c.acquire(isRecorded); err != nil {
					t.Errorf("after following the advice: %v", err)
				}
			})
		})
	}
}
