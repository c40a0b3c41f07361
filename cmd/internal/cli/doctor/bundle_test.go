// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package doctor

import (
	"archive/zip"
	"bytes"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/selftest"
	"github.com/distorch/distorch/model/safetensors"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestBundleOfProcesses(t *testing.T) {
	up := &pb.CollectResponse{Settings: "a: 1\n", Log: "started 1\nread /home/ann/x.gguf\n"}
	var b bundleView
	b.addProcesses([]process{
		{name: "node den", answer: up},
		{name: "node ../DEN", answer: &pb.CollectResponse{Settings: "a: 1\n", LogProblem: "read-only file system"}},
		{name: "node Den", answer: &pb.CollectResponse{Settings: "a: 2\n", Log: "started 3\n"}},
		{name: "node attic", err: status.Error(codes.Unavailable, "connection refused")},
		{name: "coordinator den", answer: up},
	}, &pb.CollectResponse{Settings: "a: 3\n", Log: "started 2\npanic\n"})
	content, err := b.encode(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	archive, err := zip.NewReader(bytes.NewReader(content), int64(len(content)))
	if err != nil {
		t.Fatal(err)
	}
	files := map[string]string{}
	for _, f := range archive.File {
		r, _ := f.Open()
		text, _ := io.ReadAll(r)
		files[f.Name] = string(text)
	}
	for _, want := range []string{
		"node-den/log.txt",
		"missing: the log of node ../DEN: read-only file system\n",
		"missing: node attic: it does not answer (connection refused)",
	} {
		if !strings.Contains(files["contents.txt"], want) {
			t.Errorf("no %q in\n%s", want, files["contents.txt"])
		}
	}
	delete(files, "contents.txt")
	if diff := cmp.Diff(map[string]string{
		"node-den/settings.txt": "a: 1\n", "node-den/log.txt": "started 1\nread ~/x.gguf\n",
		"node-___DEN/settings.txt": "a: 1\n", "node-Den-2/settings.txt": "a: 2\n", "node-Den-2/log.txt": "started 3\n",
		"this-machine/settings.txt": "a: 3\n", "this-machine/log.txt": "started 2\npanic\n",
	}, files); diff != "" {
		t.Error(diff)
	}
}

func TestBundleIsBounded(t *testing.T) {
	var b bundleView
	file := make([]byte, maxFileBytes+1)
	b.add("events.txt", file)
	for range 9 {
		b.add("log.txt", file[1:])
	}
	if len(b.Files) != 8 || len(b.Missing) != 2 || b.Missing[0].Part != "events.txt" {
		t.Errorf("%d files, missing %v", len(b.Files), b.Missing)
	}
}

func TestJudgeAccount(t *testing.T) {
	withGPU := &diagnose.Facts{Torch: &diagnose.Torch{Version: "2.9", Runtime: "cu130", Devices: []diagnose.TorchDevice{{Kind: "cpu"}, {Kind: "cuda"}}}}
	denied := &diagnose.Facts{Torch: &diagnose.Torch{Problem: diagnose.TorchFailed}}
	for want, f := range map[string]diagnose.Finding{
		"ok under the running agent's account, PyTorch 2.9+cu130 sees 1 GPU":                                 judgeAccount(selftest.Machine{ViaAgent: true, Facts: withGPU, SeenGPUs: 1}, true, "linux"),
		"broken under the running agent's account, PyTorch does not start; under this account it sees 1 GPU": judgeAccount(selftest.Machine{ViaAgent: true, Facts: denied, SeenGPUs: 1}, true, "windows"),
		"skipped the service's agent was not reached":                                                        judgeAccount(selftest.Machine{}, true, "windows"),
		"skipped no running agent was asked":                                                                 judgeAccount(selftest.Machine{}, false, "linux"),
	} {
		if got := string(f.Severity) + " " + f.Text; !strings.HasPrefix(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestDistanceFromReference(t *testing.T) {
	file, err := safetensors.Parse(strings.NewReader(carried.DemoReference))
	if err != nil {
		t.Fatal(err)
	}
	for name, passes := range map[string]bool{"a.latent": true, "b.latent": false} {
		latent, _, _ := file.Float32s(name)
		if d, err := distanceFromReference(latent); err != nil || (d <= demoTolerance) != passes {
			t.Errorf("%s: %v, %v", name, d, err)
		}
	}
}
