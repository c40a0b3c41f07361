// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ownCopy gives an agent a folder with a copy of the demo model.
func ownCopy(t *testing.T) (dir, path string, raw []byte) {
	t.Helper()
	raw, err := os.ReadFile(demoFile)
	if err != nil {
		t.Fatal(err)
	}
	dir = t.TempDir()
	path = filepath.Join(dir, "demo.safetensors")
	if err := os.WriteFile(path, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	return dir, path, raw
}

// holed is the demo model with 3000 bytes of one tensor set to zero, behind what
// the quick id reads of it.
func holed(t *testing.T, raw []byte) []byte {
	t.Helper()
	f, err := checkpoint.Open(demoFile)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	const sampled, hole = 64 << 10, 3000
	all := f.Tensors()
	i := slices.IndexFunc(all, func(x checkpoint.Tensor) bool { return x.Size > sampled+hole })
	raw = slices.Clone(raw)
	clear(raw[all[i].Offset+sampled:][:hole])
	return raw
}

// verify has the copies of the demo model read and compared.
func verify(t *testing.T, conn *grpc.ClientConn) *pb.ModelStatus {
	t.Helper()
	stream, err := pb.NewControlClient(conn).Hash(t.Context(), &pb.HashRequest{Model: "demo.safetensors"})
	if err != nil {
		t.Fatal(err)
	}
	for {
		p, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil || p.Error != "" {
			t.Fatal(p, err)
		}
	}
	res, err := pb.NewControlClient(conn).ListModels(t.Context(), &pb.ListModelsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(res.Models, func(m *pb.ModelStatus) bool { return m.Record.Name == "demo.safetensors" })
	if i < 0 {
		t.Fatalf("no demo model in %v", res.Models)
	}
	return res.Models[i]
}

func TestHashingYieldsToAClientsLoad(t *testing.T) {
	simulate(t, func(t *testing.T) {
		conn, cfg := operator(t, startCoordinator(t, testConfig(t.TempDir()))), testConfig(t.TempDir())
		cfg.Models.Dirs = []string{t.TempDir()}
		startAgentWith(t, "den", token(t, conn), cfg)
		client := newWebClient(t, conn, "comfy")
		client.json("PUT", "/v1/client/machine", map[string]any{"nodes": []string{"den"}})
		isHashed := func() bool {
			res, err := pb.NewControlClient(conn).ListModels(t.Context(), &pb.ListModelsRequest{AllFiles: true})
			if err != nil {
				t.Fatal(err)
			}
			i := slices.IndexFunc(res.Models, func(m *pb.ModelStatus) bool { return m.Record.Name == "new.safetensors" })
			if i < 0 || len(res.Models[i].Copies) != 1 {
				t.Fatalf("the new file is not in %v", res.Models)
			}
			return res.Models[i].Copies[0].Content != ""
		}
		const size = 80 << 20 // A busy agent needs 20 s for it.
		entry := safetensors.Entry{Name: "layer.weight", DType: tensor.F32, Shape: tensor.Shape{size / 4}}
		path := filepath.Join(cfg.Models.Dirs[0], "new.safetensors")
		if err := safetensors.WriteFile(path, []safetensors.Data{{Entry: entry, Bytes: make([]byte, size)}}, nil); err != nil {
			t.Fatal(err)
		}
		for range 7 {
			client.json("PUT", "/v1/client/children", map[string]any{"loading": true})
			backoff.Sleep(t.Context(), 2*time.Second)
		}
		if isHashed() {
			t.Error("the agent has hashed a file at full speed during the client's load")
		}
		if backoff.Sleep(t.Context(), 3*time.Second); !isHashed() {
			t.Error("the agent still yields after the client's last report has expired")
		}
	})
}

// TestCopies: a copy with a hole in the middle of a tensor is never used beside
// sound ones, and is named with the block where it differs; once it is mended,
// also in the middle of everything, the bits are those of the sound copies.
func TestCopies(t *testing.T) { simulate(t, testCopies) }

func testCopies(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	paths := map[string]string{}
	var sound []byte
	var c *process
	for _, name := range []string{"a", "b", "c"} {
		dir, path, raw := ownCopy(t)
		paths[name], sound = path, raw
		if name == "c" {
			if err := os.WriteFile(path, holed(t, raw), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = []string{dir}
		c = startAgentWith(t, name, token(t, conn), cfg)
	}
	m := verify(t, conn)
	if len(m.Copies) != 3 || m.Copies[0].Odd || m.Copies[1].Odd || !m.Copies[2].Odd || len(m.Copies[2].Differs) != 1 {
		t.Fatalf("the copies are %v", m.Copies)
	}
	for _, part := range []string{"on c (" + paths["c"] + ") differs in " + m.Copies[2].Differs[0], paths["a"], paths["b"]} {
		if !strings.Contains(m.Difference, part) {
			t.Errorf("%q does not have %q", m.Difference, part)
		}
	}

	deploy(t, conn, &pb.Pin{Node: "a", Blocks: 2}, &pb.Pin{Node: "b", FirstBlock: 2, Blocks: 4})
	s := await(t, conn, "two sound copies", ready)
	if s.Plan.Content != m.Copies[0].Content || !strings.Contains(s.Copies, paths["c"]) {
		t.Errorf("the plan rests on %s and its status says %q", s.Plan.Content, s.Copies)
	}
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}

	deploy(t, conn, &pb.Pin{Node: "a", Blocks: 2}, &pb.Pin{Node: "b", FirstBlock: 2, Blocks: 2}, &pb.Pin{Node: "c", FirstBlock: 4, Blocks: 2})
	refused := await(t, conn, "a refusal", func(s *pb.DeploymentStatus) bool { return s.Plan.GetInfeasible() != "" })
	if !strings.Contains(refused.Message, "its copy of demo.safetensors differs from that of a, b") {
		t.Errorf("refused with %q", refused.Message)
	}

	if err := os.WriteFile(paths["c"], sound, 0o600); err != nil {
		t.Fatal(err)
	}
	if m := verify(t, conn); m.Difference != "" {
		t.Errorf("after it was mended: %s", m.Difference)
	}
	s = await(t, conn, "three stages", ready)
	if len(s.Plan.Stages) != 3 || s.Copies != "" {
		t.Errorf("%d stages, %q", len(s.Plan.Stages), s.Copies)
	}
	got, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != string(want) {
		t.Error("three sound copies give other bits than two")
	}

	// A copy that goes bad while it is used is found by the next look.
	if err := os.WriteFile(paths["c"], holed(t, sound), 0o600); err != nil {
		t.Fatal(err)
	}
	if m := verify(t, conn); m.Difference == "" {
		t.Error("a copy went bad and nothing differs")
	}
	await(t, conn, "the plan to end", func(s *pb.DeploymentStatus) bool { return s.Plan.GetInfeasible() != "" })
	c.stop()
}

// TestFileChangesUnderStage: a stage that reads blocks from disk fails when the
// file changes, and is placed again with what lies there then.
func TestFileChangesUnderStage(t *testing.T) { simulate(t, testFileChangesUnderStage) }

func testFileChangesUnderStage(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	dir, path, raw := ownCopy(t)
	cfg := testConfig(t.TempDir())
	cfg.Models.Dirs = []string{dir}
	cfg.Agent.Memory = 112e6 // too little for RAM to take what the device cannot
	cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 14e6, H2D: 4e8}}
	startAgentWith(t, "a", token(t, conn), cfg)
	if _, err := deployAs(t, conn, &pb.DeploymentSpec{}); err != nil {
		t.Fatal(err)
	}
	before := await(t, conn, "ready", ready)
	if !strings.Contains(tiersOf(before.Plan), "disk") || before.Plan.Content == "" {
		t.Fatalf("tiers are %s, the content %q", tiersOf(before.Plan), before.Plan.Content)
	}
	if _, _, err := runForward(t, conn); err != nil {
		t.Fatal(err)
	}

	if err := os.WriteFile(path, holed(t, raw), 0o600); err != nil {
		t.Fatal(err)
	}
	var err error
	for range 3 { // blocks that were read ahead may do for the first
		if _, _, err = runForward(t, conn); err != nil {
			break
		}
	}
	if err == nil || !strings.Contains(err.Error(), path+" was changed while it was in use") {
		t.Errorf("the forward on a changed file: %v", err)
	}
	verify(t, conn)
	after := await(t, conn, "the new file", func(s *pb.DeploymentStatus) bool {
		return s.Ready && s.Plan.Epoch > before.Plan.Epoch && s.Plan.Content != before.Plan.Content
	})
	if _, _, err := runForward(t, conn); err != nil {
		t.Errorf("on the new file, %s: %v", after.Plan.Content, err)
	}
}

// TestContentIsKept: a restart reads no file again.
func TestContentIsKept(t *testing.T) { simulate(t, testContentIsKept) }

func testContentIsKept(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	dir, _, _ := ownCopy(t)
	cfg := testConfig(t.TempDir())
	cfg.Models.Dirs = []string{dir}
	startAgentWith(t, "a", token(t, conn), cfg).stop()
	kept := func() (string, os.FileInfo) {
		t.Helper()
		files, err := filepath.Glob(filepath.Join(cfg.DataDir, "content", "*.json"))
		if err != nil || len(files) != 1 {
			t.Fatalf("%v are kept, %v", files, err)
		}
		info, err := os.Stat(files[0])
		if err != nil {
			t.Fatal(err)
		}
		return files[0], info
	}
	path, first := kept()
	startAgentWith(t, "a", "", cfg).stop()
	if _, second := kept(); !os.SameFile(first, second) {
		t.Error("the file was read again")
	}
	if err := os.WriteFile(path, []byte("{"), 0o600); err != nil { // a damaged one is replaced
		t.Fatal(err)
	}
	startAgentWith(t, "a", "", cfg)
	if _, third := kept(); third.Size() < 100 {
		t.Error("what was damaged is still there")
	}
}

// TestFileComesLater: a file that comes while the agent runs is read in the
// background, without anybody asking.
func TestFileComesLater(t *testing.T) { simulate(t, testFileComesLater) }

func testFileComesLater(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	cfg := testConfig(t.TempDir())
	dir := t.TempDir()
	cfg.Models.Dirs = []string{dir}
	startAgentWith(t, "a", token(t, conn), cfg)
	raw, err := os.ReadFile(demoFile)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "demo.safetensors"), raw, 0o600); err != nil {
		t.Fatal(err)
	}
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); <-tick.C {
		res, err := pb.NewControlClient(conn).ListModels(t.Context(), &pb.ListModelsRequest{Look: true})
		if err != nil {
			t.Fatal(err)
		}
		if len(res.Models) == 1 && len(res.Models[0].Copies) == 1 && res.Models[0].Copies[0].Content != "" {
			return
		}
	}
	t.Error("nobody has read the file in a minute")
}

// TestNodeHasSeveralCopies: a node that has a sound file beside one with a hole
// computes with the sound one, whichever comes first in its folders.
func TestNodeHasSeveralCopies(t *testing.T) { simulate(t, testNodeHasSeveralCopies) }

func testNodeHasSeveralCopies(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	for _, name := range []string{"a", "b"} {
		dir, path, raw := ownCopy(t)
		if name == "b" {
			if err := os.WriteFile(path, holed(t, raw), 0o600); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(filepath.Join(dir, "good.safetensors"), raw, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = []string{dir}
		startAgentWith(t, name, token(t, conn), cfg)
	}
	m := verify(t, conn)
	if len(m.Copies) != 3 || len(m.Holders) != 2 || m.Copies[0].Odd || !m.Copies[1].Odd || m.Copies[2].Odd || !strings.HasSuffix(m.Copies[2].Path, "good.safetensors") {
		t.Fatalf("held by %v, the copies are %v", m.Holders, m.Copies)
	}
	var want []byte
	for _, name := range []string{"a", "b"} {
		deploy(t, conn, &pb.Pin{Node: name, Blocks: 6})
		s := await(t, conn, "ready on "+name, func(s *pb.DeploymentStatus) bool { return ready(s) && s.Plan.Stages[0].NodeName == name })
		if s.Plan.Content != m.Copies[0].Content {
			t.Errorf("%s computes with %s", name, s.Plan.Content)
		}
		got, _, err := runForward(t, conn)
		if err != nil {
			t.Fatal(err)
		}
		if want == nil {
			want = got
		} else if string(got) != string(want) {
			t.Error("b gives other bits than a: it computes with the damaged file")
		}
	}
}
