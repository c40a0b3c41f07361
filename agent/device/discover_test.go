// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"
)

var rewrite = flag.Bool("rewrite", false, "write what was found into testdata/machines")

// machine builds a machine from an archive, whose format testdata/machines/README.md describes.
func machine(t *testing.T, file string) (o Options, want string, archive *txtar.Archive) {
	t.Helper()
	archive, err := txtar.ParseFile(file)
	if err != nil {
		t.Fatal(err)
	}
	o.Root = t.TempDir()
	answers := map[string][]byte{}
	for _, f := range archive.Files {
		if f.Name == "found.json" {
			want = string(f.Data)
			continue
		}
		if strings.Contains(f.Name, "smi/") {
			answers[f.Name] = f.Data
			continue
		}
		name := filepath.Join(o.Root, filepath.FromSlash(f.Name))
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			t.Fatal(err)
		}
		if target, ok := bytes.CutPrefix(f.Data, []byte("-> ")); ok {
			err = os.Symlink(strings.TrimSpace(string(target)), name)
		} else {
			err = os.WriteFile(name, f.Data, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	o.Run = fakeSMI{answers, strings.HasPrefix(filepath.Base(file), "windows")}.run
	o.Processes, o.Links = true, true
	return o, want, archive
}

// fakeSMI answers from the files of a machine, by their names.
type fakeSMI struct {
	answers   map[string][]byte
	isWindows bool
}

func (f fakeSMI) run(_ context.Context, name string, args ...string) (_ []byte, err error) {
	folder := map[string]string{"nvidia-smi": "smi/", "/usr/lib/wsl/lib/nvidia-smi": "wsl-smi/"}[name]
	if f.answers[folder+"query-gpu"] == nil {
		return nil, fmt.Errorf("%s: %w", name, fs.ErrNotExist)
	}
	fields, isTable := strings.CutPrefix(args[0], "--query-gpu=")
	if isTable {
		args = append([]string{"query-gpu"}, args[2:]...)
	}
	answer, isKnown := f.answers[folder+strings.Join(args, " ")]
	lines := strings.Split(string(answer), "\n")
	switch {
	case !isKnown && isTable:
		lines = []string{"No devices were found", "exit 6"}
	case !isKnown:
		lines = []string{"ERROR: Option " + args[0] + " is not recognized. Please run 'nvidia-smi -h'.", "exit 2"}
	case isTable:
		lines = selectColumns(lines, strings.Split(fields, ","))
	}
	if i := slices.IndexFunc(lines, func(line string) bool { return strings.HasPrefix(line, "exit ") }); i >= 0 {
		err, lines = errors.New(lines[i]), lines[:i]
	}
	if f.isWindows {
		return []byte(strings.Join(lines, "\r\n")), err
	}
	return []byte(strings.Join(lines, "\n")), err
}

// selectColumns returns the given columns of a table with a heading. Lines that are no rows stay as they are.
func selectColumns(table, fields []string) (lines []string) {
	known := strings.Split(table[0], ", ")
	for _, field := range fields {
		if !slices.Contains(known, field) {
			return []string{fmt.Sprintf("Field %q is not a valid field to query.", field), "exit 2"}
		}
	}
	for _, line := range table[1:] {
		if cells := strings.Split(line, ", "); len(cells) == len(known) {
			var selected []string
			for _, field := range fields {
				selected = append(selected, cells[slices.Index(known, field)])
			}
			line = strings.Join(selected, ", ")
		}
		lines = append(lines, line)
	}
	return lines
}

// TestMachines discovers the GPUs of each machine in testdata.
func TestMachines(t *testing.T) {
	files, err := filepath.Glob("testdata/machines/*.txtar")
	if err != nil || len(files) < 6 {
		t.Fatalf("%d machines, %v", len(files), err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txtar"), func(t *testing.T) {
			o, want, archive := machine(t, file)
			b, err := json.MarshalIndent(Discover(t.Context(), o), "", "  ")
			if err != nil {
				t.Fatal(err)
			}
			got := string(b) + "\n"
			if got == want {
				return
			}
			if !*rewrite {
				t.Errorf("found (-want +got):\n%s", cmp.Diff(want, got))
				return
			}
			last := len(archive.Files) - 1
			if archive.Files[last].Name != "found.json" {
				archive.Files = append(archive.Files, txtar.File{Name: "found.json"})
				last++
			}
			archive.Files[last].Data = []byte(got)
			if err := os.WriteFile(file, txtar.Format(archive), 0o600); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// TestThisMachinesGPUs checks that discovery finishes on the real machine, whatever its hardware,
// and that every GPU has a unique identity.
func TestThisMachinesGPUs(t *testing.T) {
	inv := Discover(t.Context(), Options{Processes: true})
	if inv.GPUs == nil || len(inv.Sources) < 2 {
		t.Errorf("%+v", inv)
	}
	seen := map[string]bool{}
	for _, g := range inv.GPUs {
		key := g.PCI + " " + g.UUID
		if seen[key] || key == " " || g.Model == "" || len(g.Sources) == 0 {
			t.Errorf("%+v", g)
		}
		seen[key] = true
	}
}

// TestNVMLIsJoined checks that NVML's values override those of the PCI bus, and that GPUs which
// NVML does not list are kept.
func TestNVMLIsJoined(t *testing.T) {
	o, _, _ := machine(t, "testdata/machines/two-cards.txtar")
	o.NVML = func(context.Context) NVMLReport {
		return NVMLReport{Built: true, Driver: Driver{Version: "550.54.15", CUDA: "12.4"}, GPUs: []GPU{
			{UUID: "GPU-new", PCI: "0000:65:00.0", Model: "by NVML", Minor: 3, MemoryTotal: 5, Architecture: "sm_80"},
			{UUID: "GPU-wsl", Minor: -1, NUMA: -1},
		}}
	}
	inv := Discover(t.Context(), o)
	if len(inv.GPUs) != 3 || inv.NVIDIA.CUDA != "12.4" {
		t.Fatalf("%+v", inv)
	}
	wsl, joined, alone := inv.GPUs[0], inv.GPUs[2], inv.GPUs[1]
	if joined.PCI != "0000:65:00.0" || joined.UUID != "GPU-new" || joined.Model != "by NVML" || joined.Minor != 3 || joined.PCIe.MaxWidth != 16 || !joined.Listed {
		t.Errorf("joined: %+v", joined)
	}
	if wsl.UUID != "GPU-wsl" || !cmp.Equal(wsl.Sources, []string{SourceNVML}) {
		t.Errorf("without an address: %+v", wsl)
	}
	if alone.Listed || alone.UUID == "" {
		t.Errorf("not listed: %+v", alone)
	}
}

// TestFaultsOfTheDriver checks that NVML's fault is reported if nvidia-smi gives no result either.
func TestFaultsOfTheDriver(t *testing.T) {
	o, _, _ := machine(t, "testdata/machines/two-cards.txtar")
	o.NVML = func(context.Context) NVMLReport { return NVMLReport{Built: true, Driver: Driver{Fault: FaultMismatch}} }
	o.Run = func(context.Context, string, ...string) ([]byte, error) { return nil, fs.ErrNotExist }
	if inv := Discover(t.Context(), o); inv.NVIDIA.Fault != FaultMismatch {
		t.Errorf("%+v", inv.NVIDIA)
	}
	o.NVML = nil
	for _, tc := range []struct {
		out  string
		want Fault
	}{
		{"Failed to initialize NVML: Driver/library version mismatch\nNVML library version: 535.171\n", FaultMismatch},
		{"NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver. Make sure that the latest NVIDIA driver is installed and running.\n", FaultNoDriver},
		{"NVIDIA-SMI couldn't find libnvidia-ml.so library in your system.\n", FaultNoLibrary},
		{"Failed to initialize NVML: Insufficient Permissions\n", FaultPermission},
		{"No devices were found\n", FaultNone},
		{"Segmentation fault\n", FaultOther},
		{"", FaultOther},
		{"[HAMI-core Msg(1:2:libvgpu.c:836)]: Initializing.....\nFailed to initialize NVML: Unknown Error\n", FaultOther},
	} {
		o.Run = func(context.Context, string, ...string) ([]byte, error) {
			return []byte(tc.out), fmt.Errorf("exit status 9")
		}
		if inv := Discover(t.Context(), o); inv.NVIDIA.Fault != tc.want || strings.Contains(inv.NVIDIA.Detail, "HAMI") {
			t.Errorf("%q: %+v", tc.out, inv.NVIDIA)
		}
	}
}

// NVML gives no address for a GPU that it cannot open. If the PCI bus does not settle it, no GPU is blamed.
func TestLostGPUWithoutAnAddress(t *testing.T) {
	o, _, _ := machine(t, "testdata/machines/two-cards.txtar")
	o.NVML = func(context.Context) NVMLReport { return NVMLReport{Built: true, GPUs: []GPU{{Fault: FaultLost}}} }
	gpus := Discover(t.Context(), o).GPUs
	if len(gpus) != 3 || gpus[0].Fault != FaultLost || gpus[0].Model == "" || gpus[1].Fault != FaultNone || gpus[2].Fault != FaultNone {
		t.Errorf("%+v", gpus)
	}
}

func TestAddress(t *testing.T) {
	for in, want := range map[string]string{
		"00000000:65:00.0": "0000:65:00.0", "0000:0A:1f.7": "0000:0a:1f.7", "00010000:01:00.0": "10000:01:00.0",
		"": "", "65:00.0": "", "0000:65:00.9": "", "0000:165:00.0": "", "x": "", "0000:65:00.0; rm": "0000:65:00.0",
	} {
		if got := address(in); got != want {
			t.Errorf("address(%q) is %q, want %q", in, got, want)
		}
	}
}

func TestGFX(t *testing.T) {
	for in, want := range map[int64]string{110000: "gfx1100", 90010: "gfx90a", 90402: "gfx942", 100300: "gfx1030", 0: ""} {
		if got := gfx(in); got != want {
			t.Errorf("gfx(%d) is %q, want %q", in, got, want)
		}
	}
}

func TestBriefDiscoveryOnlyQueriesGPUs(t *testing.T) {
	files, _ := filepath.Glob(filepath.Join("testdata", "machines", "*.txtar"))
	queries := 0
	for _, file := range files {
		o, _, _ := machine(t, file)
		if run := o.Run; run != nil {
			o.Brief, o.Run = true, func(ctx context.Context, name string, args ...string) ([]byte, error) {
				if queries++; !strings.HasPrefix(args[0], "--query-gpu=") {
					t.Errorf("%s: nvidia-smi was started with %v", file, args)
				}
				return run(ctx, name, args...)
			}
			Discover(t.Context(), o)
		}
	}
	if queries == 0 {
		t.Error("no machine has nvidia-smi")
	}
}

func TestNVMLWithoutAGPUMayHideOne(t *testing.T) {
	nvml := func(context.Context) NVMLReport { return NVMLReport{Built: true, Driver: Driver{Version: "610.47"}} }
	if inv := Discover(t.Context(), Options{Root: t.TempDir(), NVML: nvml}); !inv.MayHideGPUs() {
		t.Errorf("it is taken for a machine without a GPU: %+v", inv)
	}
}
