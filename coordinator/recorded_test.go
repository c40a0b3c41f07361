// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/safetensors"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/test/support/recordedtest"
	"github.com/distorch/distorch/transport/identity"
)

var chainFile, loraDigest = strings.Repeat("a", 64), strings.Repeat("c", 64)

// secondPrefix begins the names of a second model in chainFile.
const secondPrefix = "audio."

// recordedCluster has one node with PyTorch, which holds the file of recordedtest's model.
type recordedCluster struct {
	*cluster
	co        *Coordinator
	lora      string     // path of the upload loraDigest
	changes   int        // that Acquire has announced
	refusal   error      // the error that Enter returns
	demand    *pb.Demand // of each request
	objective string
	prefix    string // of the weights' names in each graph: empty or secondPrefix
}

func newRecordedCluster(t *testing.T, memory float64) *recordedCluster {
	c := &recordedCluster{cluster: newCluster(t), lora: filepath.Join(t.TempDir(), "lora.safetensors")}
	if err := safetensors.WriteFile(c.lora, recordedtest.LoRAWeights(), nil); err != nil {
		t.Fatal(err)
	}
	c.co = c.new("one:1")
	c.co.cfg.FileHeader = func(context.Context, string, string, *pb.FileHeaderRequest) (*pb.FileHeaderResponse, error) {
		h := &pb.FileHeaderResponse{}
		for _, w := range recordedtest.Weights() {
			for _, name := range []string{w.Name, secondPrefix + w.Name} {
				h.Tensors = append(h.Tensors, &pb.FileTensor{Name: name, Dtype: w.DType.String(), Shape: w.Shape})
			}
		}
		return h, nil
	}
	put(c.cluster, store.ModelKey(chainFile), &pb.ModelRecord{Id: chainFile, Name: "chain.safetensors"})
	c.join(chainFile, map[string]float64{"a": memory})
	n := nodeRecord("a", memory)
	n.Devices[0].RecordingVersion = recording.Version
	put(c.cluster, store.NodeKey("n-a"), n)
	c.start(c.co)
	return c
}

// acquire asks for a deployment named after the client and the part.
func (c *recordedCluster) acquire(client, part string, g recordedtest.Chain) (string, error) {
	c.Helper()
	if g.File == "" {
		g.File = chainFile
	}
	graph, err := recording.Parse([]byte(strings.ReplaceAll(string(g.JSON(c)), "blocks.", c.prefix+"blocks.")))
	if err != nil {
		c.Fatal(err)
	}
	return c.co.Acquire(OnBehalf(c.Context(), client), AcquireRequest{
		Spec: &pb.DeploymentSpec{Name: client + "-" + part, Objective: c.objective, Recorded: &pb.RecordedModel{Part: part}}, Lock: &sync.Mutex{}, Demand: c.demand,
		Recordings: Recordings{Graphs: []*recording.Graph{graph}, Blobs: map[string]string{loraDigest: c.lora}},
		Enter: func(_ []string, change bool) error {
			if change {
				c.changes++
			}
			return c.refusal
		},
	})
}

// placed has a deployment loaded, and returns its status once the plan is that of its spec.
func (c *recordedCluster) placed(name string) *pb.DeploymentStatus {
	c.Helper()
	ask := func() *pb.DeploymentStatus {
		res, err := c.co.Status(OnBehalf(c.Context(), "one"), &pb.StatusRequest{Name: name, Load: true})
		if err != nil {
			c.Fatal(err)
		}
		return res.Deployments[0]
	}
	spec := ask().Spec
	c.until("a plan", func(st *store.State) bool {
		p := st.Plans[name].Value
		return len(p.GetStages()) > 0 && p.Generation == spec.Generation
	})
	return ask()
}

func TestAcquireRecorded(t *testing.T) { simulate(t, testAcquireRecorded) }

func testAcquireRecorded(t *testing.T) {
	c := newRecordedCluster(t, 1e9)
	ids := map[string]string{}
	for i, step := range []struct {
		client, part string
		graph        recordedtest.Chain
		want         string
	}{
		{"one", "diffusion", recordedtest.Chain{Rows: 64}, "one-diffusion generation 1, 2 in flight, 6 blocks, 1 files"},
		{"two", "diffusion", recordedtest.Chain{Rows: 72, Factor: 2}, "one-diffusion generation 1, 2 in flight, 6 blocks, 1 files"},
		{"two", "diffusion", recordedtest.Chain{Rows: 256}, "one-diffusion generation 2, 2 in flight, 6 blocks, 1 files"},
		{"one", "diffusion", recordedtest.Chain{Rows: 64}, "one-diffusion generation 2, 2 in flight, 6 blocks, 1 files"},
		{"one", "diffusion", recordedtest.Chain{Rows: 64, LoRA: "blob:" + loraDigest}, "one-diffusion generation 3, 2 in flight, 6 blocks, 2 files"},
		{"one", "vae", recordedtest.Chain{Rows: 64}, "one-vae generation 1, 2 in flight, 1 blocks, 1 files"},
		{"one", "vae", recordedtest.Chain{Rows: 1 << 16}, "one-vae generation 2, 1 in flight, 1 blocks, 1 files"},
		{"two", "text_encoder", recordedtest.Chain{Rows: 8}, "two-text_encoder generation 1, 1 in flight, 6 blocks, 1 files"},
		{"one", "text_encoder", recordedtest.Chain{Rows: 30}, "two-text_encoder generation 1, 1 in flight, 6 blocks, 1 files"},
	} {
		name, err := c.acquire(step.client, step.part, step.graph)
		if err != nil {
			t.Fatalf("step %d: %v", i, err)
		}
		d := c.placed(name)
		s := d.Spec
		got := fmt.Sprintf("%s generation %d, %d in flight, %d blocks, %d files", name, s.Generation, s.Workload.InFlight, len(s.Recorded.BlockNames), len(s.Recorded.Files))
		if got != step.want || s.Dtype != "f32" || s.ModelName != "chain.safetensors" || ids[name] != "" && ids[name] != s.Id {
			t.Errorf("step %d: %s, want %s; spec %v", i, got, step.want, s)
		}
		if ids[name] = s.Id; len(s.Recorded.Blocks)+len(d.Plan.Recorded.Blocks) > 0 {
			t.Errorf("step %d: the status has the block table", i)
		}
	}
	if c.changes != 6 {
		t.Errorf("%d changes were announced, want 6", c.changes)
	}

	// An operator deploys it again from its status, which lacks the table.
	before := c.placed("one-vae")
	if _, err := c.co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: before.Spec}); err != nil {
		t.Fatal(err)
	}
	after := c.placed("one-vae")
	c.loads(after.Plan, pb.Observed_READY, "")
	d, err := c.co.Deployment(t.Context(), "one-vae")
	if err != nil || !d.Ready || d.Recorded.Digest() != before.Plan.Graph || d.Graph != d.Recorded.Model() || len(d.Plan.Recorded.Blocks) == 0 {
		t.Errorf("the endpoint gets %+v, %v", d, err)
	}
}

// Two unequal nodes share each step of a single image with guidance, and hold a replica each for a queue.
func TestRecordedGroupYieldsToReplicas(t *testing.T) {
	for name, isFirstRequest := range map[string]bool{"after a single image": false, "at the first request": true} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) { testRecordedGroupYieldsToReplicas(t, isFirstRequest) })
		})
	}
}

func testRecordedGroupYieldsToReplicas(t *testing.T, isFirstRequest bool) {
	c := newRecordedCluster(t, 1e9)
	c.join(chainFile, map[string]float64{"b": 1e9})
	for name, flops := range map[string]float64{"a": 1e8, "b": 0.7e8} {
		n := nodeRecord(name, 1e9)
		n.Devices[0].NumericsClasses = []string{name + "/1/f32"}
		n.Devices[0].RecordingVersion, n.Devices[0].Rates[0].LinearFlopsPerSecond = recording.Version, flops
		put(c.cluster, store.NodeKey("n-"+name), n)
	}
	c.objective = "pair"
	isGrouped := func(rows int) bool {
		name, err := c.acquire("one", "diffusion", recordedtest.Chain{Rows: rows})
		if err != nil {
			t.Fatal(err)
		}
		plan := convert.PlanFromProto(name, c.placed(name).Plan)
		return plan.IsGrouped()
	}
	if !isFirstRequest && !isGrouped(512) {
		t.Fatal("a single image does not use both nodes")
	}
	if c.demand = (&pb.Demand{Ready: 8, Expected: 200, AnyClass: true}); isGrouped(512) {
		t.Error("the nodes share each step of a queue")
	}
	if c.demand = nil; isGrouped(1024) {
		t.Error("a larger size has ended the replicas")
	}
}

// Enter returns a typed error when the client must wait for another run. If Acquire converted that error,
// the client's prompt would fail instead.
func TestAcquireRecordedReturnsTheErrorOfEnter(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := newRecordedCluster(t, 1e9)
		if _, err := c.acquire("one", "diffusion", recordedtest.Chain{Rows: 64}); err != nil {
			t.Fatal(err)
		}
		c.refusal = errors.New("another run is open")
		for _, rows := range []int{64, 4096} { // The first size fits the plan, and the second needs a new one.
			if _, err := c.acquire("two", "diffusion", recordedtest.Chain{Rows: rows}); !errors.Is(err, c.refusal) {
				t.Errorf("%d rows: got %v, want the error of Enter", rows, err)
			}
		}
	})
}

func TestLargeTableShrinks(t *testing.T) { simulate(t, testLargeTableShrinks) }

// ComfyUI decodes in tiles when a whole image fits nowhere, so the tile must get a deployment.
func testLargeTableShrinks(t *testing.T) {
	c := newRecordedCluster(t, 1e9)
	whole, tile := recordedtest.Chain{Rows: 1 << 16}, recordedtest.Chain{Rows: 64}
	name, err := c.acquire("one", "vae", whole)
	if err != nil {
		t.Fatal(err)
	}
	c.placed(name)
	n := nodeRecord("a", 30e6) // it returns with less memory
	n.Incarnation, n.Devices[0].RecordingVersion = "a2", recording.Version
	put(c.cluster, store.NodeKey("n-a"), n)
	c.until("no stages", func(st *store.State) bool { return len(st.Plans[name].Value.GetStages()) == 0 })

	_, err = c.acquire("one", "vae", whole)
	if _, ok := errors.AsType[*InfeasibleError](err); !ok {
		t.Errorf("the whole image: %v", err)
	}
	for range 2 {
		if _, err := c.acquire("one", "vae", tile); err != nil {
			t.Fatal(err)
		}
		if got := c.placed(name).Spec.Generation; got != 2 {
			t.Errorf("the tile got generation %d, want 2", got)
		}
	}
}

func TestTwoModelsOfOneFileStayLoaded(t *testing.T) { simulate(t, testTwoModelsOfOneFileStayLoaded) }

func testTwoModelsOfOneFileStayLoaded(t *testing.T) {
	c := newRecordedCluster(t, 1e9)
	for range 2 {
		for _, m := range []struct{ name, prefix string }{{"video", ""}, {"audio", secondPrefix}} {
			c.prefix = m.prefix
			name, err := c.acquire(m.name, "vae", recordedtest.Chain{Rows: 8})
			if err != nil {
				t.Fatal(err)
			}
			if epoch := c.placed(name).Plan.Epoch; name != m.name+"-vae" || epoch != 1 {
				t.Errorf("the %s VAE has epoch %d of deployment %s", m.name, epoch, name)
			}
		}
	}
}

func TestRecordedRefusals(t *testing.T) { simulate(t, testRecordedRefusals) }

func testRecordedRefusals(t *testing.T) {
	c := newRecordedCluster(t, 30e6)
	expect := func(err error, code codes.Code, text string) {
		t.Helper()
		if status.Code(err) != code || !strings.Contains(fmt.Sprint(err), text) {
			t.Errorf("got %v, want %v with %q", err, code, text)
		}
	}
	_, err := c.acquire("one", "unet", recordedtest.Chain{Rows: 8})
	expect(err, codes.InvalidArgument, `recorded part "unet": use one of clip_vision`)
	_, err = c.acquire("one", "vae", recordedtest.Chain{Rows: 8, File: strings.Repeat("b", 64)})
	expect(err, codes.NotFound, "bbbbbbbb")
	_, err = c.acquire("one", "vae", recordedtest.Chain{Rows: 1 << 16})
	if _, ok := errors.AsType[*InfeasibleError](err); !ok {
		t.Errorf("a VAE that fits nowhere: %v", err)
	}

	// With its headroom this encoder would fit nowhere.
	name, err := c.acquire("one", "text_encoder", recordedtest.Chain{Rows: 1 << 11})
	if err != nil {
		t.Fatal(err)
	}
	p := c.placed(name).Plan
	put(c.cluster, store.ObservedKey(name, "n-a"), &pb.Observed{
		Deployment: name, DeploymentId: p.DeploymentId, Node: "n-a", Epoch: p.Epoch, Incarnation: "a1", State: pb.Observed_FAILED, Refused: true, Message: "bad merge",
	})
	_, err = c.co.Deployment(t.Context(), name)
	expect(err, codes.InvalidArgument, "node a refused its graph: bad merge")
	synctest.Wait()
	if d := c.placed(name); d.Plan.Epoch != p.Epoch || len(d.Quarantines) > 0 || d.Message != "node a refused its graph: bad merge" {
		t.Errorf("after a refusal: %v", d)
	}
}
