// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/model/checkpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestWithoutFile: stages on nodes without the model's file read it from the one that
// has it, and give the same bits, although a disk with models was taken out of one.
func TestWithoutFile(t *testing.T) { simulate(t, testWithoutFile) }

func testWithoutFile(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	dir, _, _ := ownCopy(t)
	gone := t.TempDir()
	for name, dirs := range map[string][]string{"a": {dir}, "b": {gone}, "c": nil} {
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = dirs
		startAgentWith(t, name, token(t, conn), cfg)
	}
	if err := os.Remove(gone); err != nil {
		t.Fatal(err)
	}
	deploy(t, conn, &pb.Pin{Node: "a", Blocks: 6})
	await(t, conn, "one stage", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	deploy(t, conn, &pb.Pin{Node: "b", Blocks: 3}, &pb.Pin{Node: "c", FirstBlock: 3, Blocks: 3})
	s := await(t, conn, "two stages without a file", ready)
	if len(s.Plan.Stages) != 2 || slices.ContainsFunc(s.Plan.Stages, func(s *pb.Stage) bool { return s.NodeName == "a" }) || s.Plan.Content == "" || s.Copies != "" {
		t.Fatalf("the plan is %v, of the copies it says %q", s.Plan, s.Copies)
	}
	got, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != string(want) {
		t.Error("weights from another node give other bits than its own file")
	}
}

// fetchTo copies the demo model to a node, and says where it is there.
func fetchTo(t *testing.T, conn *grpc.ClientConn, node string) string {
	t.Helper()
	stream, err := pb.NewControlClient(conn).Fetch(t.Context(), &pb.FetchRequest{Node: node, Model: "demo"})
	if err != nil {
		t.Fatal(err)
	}
	var last *pb.FetchProgress
	for {
		p, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return last.GetPath()
		}
		if err != nil || p.GetError() != "" {
			t.Fatal(p, err)
		}
		last = p
	}
}

// TestFetch: a node copies a file whole, registers it, and gives it to others; one whose
// file went bad since it was read is found, left out and read again.
func TestFetch(t *testing.T) { simulate(t, testFetch) }

func testFetch(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	paths := map[string]string{}
	var sound []byte
	for _, name := range []string{"a", "b", "c"} {
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = nil
		if name != "c" {
			dir, path, raw := ownCopy(t)
			cfg.Models.Dirs, paths[name], sound = []string{dir}, path, raw
		}
		startAgentWith(t, name, token(t, conn), cfg)
	}
	// The same length and time: nobody notices but who reads it.
	info, err := os.Stat(paths["a"])
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.WriteFile(paths["a"], holed(t, sound), 0o600), os.Chtimes(paths["a"], info.ModTime(), info.ModTime())); err != nil {
		t.Fatal(err)
	}
	copied := fetchTo(t, conn, "c")
	got, err := os.ReadFile(copied)
	if err != nil || !bytes.Equal(got, sound) {
		t.Fatalf("the copy has %d bytes, %v", len(got), err)
	}
	models, err := pb.NewControlClient(conn).ListModels(t.Context(), &pb.ListModelsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(models.Models[0].Copies, func(c *pb.ModelCopy) bool { return c.Node == "c" && c.Content != "" }) {
		t.Errorf("what the copy holds is not known: %v", models.Models[0].Copies)
	}
	m := verify(t, conn)
	if !slices.Equal(m.Holders, []string{"a", "b", "c"}) || !strings.Contains(m.Difference, "on a (") {
		t.Errorf("held by %q, %q", m.Holders, m.Difference)
	}
}

// TestDamagedCopy: a copy of another node's file that goes bad is copied anew. It is no new
// version of the model, also where the file's id is another one.
func TestDamagedCopy(t *testing.T) { simulate(t, testDamagedCopy) }

func testDamagedCopy(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	var sound []byte
	for _, name := range []string{"a", "b", "c"} {
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = nil
		if name == "a" {
			dir, _, raw := ownCopy(t)
			cfg.Models.Dirs, sound = []string{dir}, raw
		}
		startAgentWith(t, name, token(t, conn), cfg)
	}
	f, err := checkpoint.Open(demoFile)
	if err != nil {
		t.Fatal(err)
	}
	begins := slices.Clone(sound)
	begins[f.Tensors()[0].Offset] ^= 1
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	client := pb.NewControlClient(conn)
	for name, bad := range map[string][]byte{"b": holed(t, sound), "c": begins} {
		copied := fetchTo(t, conn, name)
		if err := os.WriteFile(copied, bad, 0o600); err != nil {
			t.Fatal(err)
		}
		tick := time.NewTicker(time.Second) // each poll reads the whole model
		defer tick.Stop()
		for deadline := time.Now().Add(time.Minute); ; <-tick.C { // the nodes look through their folders by themselves
			got, err := os.ReadFile(copied)
			if err == nil && bytes.Equal(got, sound) {
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("the copy on %s has %d bytes, %v", name, len(got), err)
			}
		}
	}
	res, err := client.ListModels(t.Context(), &pb.ListModelsRequest{})
	if err != nil || len(res.Models) != 1 || res.Models[0].Difference != "" {
		t.Errorf("the models are %v, %v", res, err)
	}
}
