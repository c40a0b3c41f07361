// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/tensor"
)

func TestStrayLinesHideNoGPU(t *testing.T) {
	const row = "Tesla P40, GPU-2, 00000000:AF:00.0, 23040, [N/A], [N/A], 1, 3, 8, 16, Default, [N/A], 570.86.15, 6.1\n"
	want := GPU{Vendor: NVIDIA, Model: "Tesla P40", UUID: "GPU-2", PCI: "0000:af:00.0", Architecture: "sm_61", MemoryTotal: 23040 * tensor.MiB,
		PCIe: PCIe{1, 8, 3, 16}, NUMA: -1, Minor: -1, ComputeMode: ModeDefault}
	for _, stray := range []string{
		"", "NVIDIA H200", `"an open quote`, "an error, of some kind", strings.Repeat("a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p\n", maxRows+1),
		"WARNING: infoROM is corrupted at gpu 0000:AF:00.0", "Unable to determine the device handle for GPU 0000:01:00.0: Insufficient Permissions",
	} {
		rows := parseGPURows(stray+"\n"+row+stray, strings.Split(smiFields, ","))
		if len(rows) != 1 || !cmp.Equal(rows[0].gpu(), want) {
			t.Errorf("%.40q: %v", stray, rows)
		}
	}
}

func TestLostGPUMessages(t *testing.T) {
	for _, message := range []string{
		"Unable to determine the device handle for GPU 0000:0A:00.0: GPU is lost.  Reboot the system to recover this GPU",
		"Unable to determine the device handle for GPU0000:0A:00.0: Unknown Error",
		"Unable to determine the device handle for GPU12: 0000:0A:00.0: Unknown Error",
		"Unable to detect the device handle for GPU0000:0A:00.0: Unknown Error",
		"A, GPU-1, 00000000:0A:00.0, [GPU is lost]",
	} {
		rows := parseGPURows(message, strings.Split(smiFields, ","))
		if len(rows) != 1 || rows[0].gpu().PCI != "0000:0a:00.0" || rows[0].gpu().Fault != FaultLost {
			t.Errorf("%q: %v", message, rows)
		}
	}
}

func TestDriverWithoutTheVersionField(t *testing.T) {
	smi := fakeSMI{answers: map[string][]byte{"smi/query-gpu": []byte("name, uuid\nA, GPU-1"), "smi/-q -d COMPUTE": []byte("KMD Version : 700.10")}}
	if inv := Discover(t.Context(), Options{Root: t.TempDir(), Run: smi.run}); len(inv.GPUs) != 1 || inv.NVIDIA.Version != "700.10" {
		t.Errorf("%+v", inv)
	}
}

func TestVersions(t *testing.T) {
	for in, want := range map[string]string{
		"NVRM version: NVIDIA UNIX x86_64 Kernel Module  535.104.05  Sat Aug 19 01:15:15 UTC 2023\nGCC version:  gcc 12": "535.104.05",
		"NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  550.54.14  Release Build  (archlinux-builder@)":        "550.54.14",
		"NVRM version: NVIDIA UNIX x86_64 Kernel Module  390.157":                                                        "390.157",
		"": "", "version 535.104.05": "",
	} {
		if got := kernelVersion(in); got != want {
			t.Errorf("kernelVersion(%q) is %q, want %q", in, got, want)
		}
	}
}

// FuzzSMI checks that parsing any output terminates, stays within the limits, and returns only GPUs
// that can be identified.
func FuzzSMI(f *testing.F) {
	f.Add([]byte("NVIDIA H200, GPU-1, 00000000:18:00.0, 143771, 4, 143767, 5, 5, 16, 16, Default, Disabled, 570.86.15, 9.0\n"))
	f.Add([]byte("GPU 00000000:01:00.0\n Process ID : 7\n Type : C+G\n Name : a\n Used GPU Memory : 5 MiB\n"))
	f.Add([]byte("GPU0 X PHB\nGPU1 PHB X\n"))
	f.Add([]byte("GPU 0: A (UUID: GPU-5c89852c)\n  MIG 1g.5gb  Device 0: (UUID: MIG-c7384736-a75d)\n"))
	f.Add([]byte("CUDA Version : 12.8\n"))
	f.Add([]byte("\"\n,,,,,,,,,,,,,"))
	f.Fuzz(func(t *testing.T, b []byte) {
		text := string(b)
		rows := parseGPURows(text, strings.Split(smiFields+smiDetailFields, ","))
		if len(rows) > maxGPUs {
			t.Errorf("%d GPUs", len(rows))
		}
		for _, row := range rows {
			if g := row.gpu(); len(g.Model) > maxValue || g.UUID == "" && g.PCI == "" || g.MemoryTotal < 0 || g.PCIe.Width < 0 || g.PCIe.Width > 64 {
				t.Errorf("%+v", g)
			}
		}
		for _, a := range parseProcesses(text) {
			for _, p := range a {
				if p.PID < 0 || p.Memory < 0 || len(p.Name) > 128 {
					t.Errorf("%+v", p)
				}
			}
		}
		parseInstances(text)
		parseNVLinks(text)
		parseMatrix(text)
		cudaVersion(text)
		var g GPU
		parseInformation(string(b), &g)
		kernelVersion(string(b))
		properties(string(b))
	})
}

func TestLongProgramNameKeepsWholeCharacters(t *testing.T) {
	if got, want := program(`C:\`+strings.Repeat("游", 50)), strings.Repeat("游", 42); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
