// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"archive/zip"
	"io/fs"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"
)

// checkDoctorReport runs the self-test and collects a bundle on the running nodes first and second.
func checkDoctorReport(t *testing.T, data string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "report.zip")
	cmd, err := command(t.Context(), "--data-dir", data, "doctor", "--gpu", "--bundle", file)
	if err != nil {
		t.Fatal(err)
	}
	// No Python keeps the test off this machine's GPUs. Their findings may make the exit code 6.
	cmd.Env = append(cmd.Environ(), "DISTORCH_AGENT_TORCH_PYTHON="+filepath.Join(data, "no-python"))
	out, _ := cmd.CombinedOutput()
	for _, want := range []string{`ok +port +second to first`, `link +first to second: .*B/s, round trip`, `ok +demo +an image on first/\S+ second/`, `wrote `} {
		if !regexp.MustCompile(want).Match(out) {
			t.Errorf("no %q in\n%s", want, out)
		}
	}
	if left := string(distorch(t, data, "deployments")); strings.Contains(left, "doctor") {
		t.Errorf("the demo's deployment remains:\n%s", left)
	}
	bundle, err := zip.OpenReader(file)
	if err != nil {
		t.Fatal(err)
	}
	defer bundle.Close()
	for name, want := range map[string]string{
		"self-test.txt": "demo", "doctor.json": `"node": "second"`, "events.txt": "picture", "node-first/log.txt": "process started",
		"node-second/log.txt": "process started", "node-second/settings.txt": "agent.name: second (flag)",
	} {
		text, err := fs.ReadFile(bundle, name)
		if err != nil || !strings.Contains(string(text), want) || strings.Contains(string(text), filepath.Dir(data)) {
			t.Errorf("%s lacks %q or has a full path: %v\n%s", name, want, err, text)
		}
	}
}

// checkDoctorReportsMissingNode runs a plain doctor on the coordinator's machine, after the node second has stopped.
// On Windows the node is killed, so doctor reports its closed port until its registration has ended.
func checkDoctorReportsMissingNode(t *testing.T, data string) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); ; {
		cmd, err := command(t.Context(), "--data-dir", data, "doctor")
		if err != nil {
			t.Fatal(err)
		}
		out, _ := cmd.CombinedOutput()
		if strings.Contains(string(out), "second: missing") {
			return
		}
		if runtime.GOOS != "windows" || time.Now().After(deadline) {
			t.Fatalf("doctor does not report the missing node:\n%s", out)
		}
	}
}
