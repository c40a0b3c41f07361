// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torchtest

import (
	"embed"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine/torch"
)

//go:embed pc.py pc_cost.py pc_cuda.py pc_sparse.py pc_speed.py streams.py
var pcSources embed.FS

// PC is the GPU stand-in: a PC with consumer GPUs, on which the real worker computes with the CPU.
// Its GPUs are cuda:0, cuda:1 and so on. pc.py lists the profiles and settings.
type PC struct {
	Python string // for torch.Config.Python or agent.torch.python

	t   testing.TB
	dir string
}

// NewPC creates a stand-in from a system, its GPUs and optional settings, such as
// "windows rtx3090 rtx3060 pin_mib=64".
func NewPC(t testing.TB, profile string) *PC {
	t.Helper()
	pc := &PC{t: t, dir: t.TempDir()}
	pc.Python = filepath.Join(pc.dir, "bin", "python")
	if err := os.CopyFS(pc.dir, pcSources); err != nil {
		t.Fatal(err)
	}
	pc.run("create", profile)
	return pc
}

// Set changes settings, such as "held_mib=9500". Running workers see held_mib, pin_mib and
// paging_slowdown at once.
func (pc *PC) Set(settings string) {
	pc.t.Helper()
	pc.run("set", settings)
}

func (pc *PC) run(command, arguments string) {
	pc.t.Helper()
	args := append([]string{"-I", filepath.Join(pc.dir, "pc.py"), command, pc.dir}, strings.Fields(arguments)...)
	if out, err := exec.CommandContext(pc.t.Context(), Python(pc.t), args...).CombinedOutput(); err != nil {
		pc.t.Fatalf("GPU stand-in: %s %s: %v\n%s", command, arguments, err, out)
	}
}

// Engine returns an engine on this PC. It ends with the test.
func (pc *PC) Engine(cfg torch.Config) *torch.Engine {
	pc.t.Helper()
	cfg.Python = pc.Python
	return Engine(pc.t, cfg)
}

// AddToPath puts this PC's nvidia-smi and python first on PATH. The test must not be parallel.
func (pc *PC) AddToPath() {
	pc.t.Setenv("PATH", filepath.Dir(pc.Python)+string(os.PathListSeparator)+os.Getenv("PATH"))
}

// Calls returns the recorded driver calls that begin with prefix: "context gpu=0 pid=7",
// "fraction gpu=0 mib=1024", "pin bytes=4096" or "pin refused bytes=4096".
func (pc *PC) Calls(prefix string) (calls []string) {
	pc.t.Helper()
	log, err := os.ReadFile(filepath.Join(pc.dir, "calls.log"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		pc.t.Fatal(err)
	}
	for line := range strings.Lines(string(log)) {
		if strings.HasPrefix(line, prefix) {
			calls = append(calls, strings.TrimSpace(line))
		}
	}
	return calls
}
