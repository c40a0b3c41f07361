// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/distorch/distorch/cmd/internal/cli"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// verifyRun runs `distorch verify` and returns its output and exit code.
func verifyRun(t *testing.T, args ...string) (stdout, stderr string, code int) {
	t.Helper()
	var out, errs bytes.Buffer
	env := &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: &out, Stderr: &errs}
	code = cli.Run(t.Context(), env, append([]string{"verify"}, args...))
	return out.String(), errs.String(), code
}

func TestVerify(t *testing.T) {
	t.Parallel()
	flux := filepath.Join("..", "..", "model", "arch", "testdata", "golden", "flux")
	out, _, code := verifyRun(t, filepath.Join(flux, "dev-bf16"), filepath.Join(flux, "schedules"), "--stages", "3", "--threads", "2", "--isa", "generic", "-o", "json")
	var records []map[string]any
	if err := json.Unmarshal([]byte(out), &records); err != nil || code != cmdutil.ExitOK || len(records) != 87 {
		t.Fatalf("%d records, %v, exit %d", len(records), err, code)
	}
	for _, key := range []string{"case", "output", "dtype", "error", "tolerance", "first_tap_off", "digest"} {
		if _, ok := records[0][key]; !ok {
			t.Errorf("a record lacks %q: %v", key, records[0])
		}
	}
	out, _, code = verifyRun(t, filepath.Join(flux, "dev-bf16"), filepath.Join(flux, "schedules"), "--stages", "3", "--threads", "2", "-o", "yaml")
	var inYAML []map[string]any
	if err := yaml.Load([]byte(out), &inYAML); err != nil || code != cmdutil.ExitOK || len(inYAML) != len(records) || inYAML[0]["digest"] != records[0]["digest"] {
		t.Errorf("%d records, %v, exit %d", len(inYAML), err, code)
	}
	table, _, code := verifyRun(t, filepath.Join(flux, "dev-bf16"))
	digest, _ := records[0]["digest"].(string)
	if code != cmdutil.ExitOK || !strings.Contains(table, "17 inner values") || len(digest) != 64 || !strings.Contains(table, digest[:16]) {
		t.Errorf("exit %d, digest %s of another instruction set and cut is not in\n%s", code, digest, table)
	}
	shared, _, code := verifyRun(t, filepath.Join(flux, "dev-bf16"), "--shares", "50,30,20")
	if code != cmdutil.ExitOK || !strings.Contains(shared, digest[:16]) {
		t.Errorf("exit %d, digest %s of one device is not in that of three members\n%s", code, digest, shared)
	}
	ranks, _, code := verifyRun(t, filepath.Join(flux, "dev-bf16"), "--tensor", "2")
	if code != cmdutil.ExitOK || !strings.Contains(ranks, digest[:16]) {
		t.Errorf("exit %d, digest %s of one device is not in that of two ranks\n%s", code, digest, ranks)
	}
	coded, _, code := verifyRun(t, filepath.Join(flux, "dev-bf16"), "--state-bits", "3", "--stages", "2", "--shares", "2")
	if code != cmdutil.ExitOK || strings.Contains(coded, digest[:16]) || !strings.Contains(coded, "3 state bits") {
		t.Errorf("exit %d, want a digest other than the uncoded %s in\n%s", code, digest, coded)
	}
	many, _, code := verifyRun(t, filepath.Join(flux, "dev-bf16"), "--stages", "99")
	if code != cmdutil.ExitOK || !strings.Contains(many, "stages, as there are no more blocks)") {
		t.Errorf("exit %d, more stages than blocks are not told of in\n%s", code, many)
	}
	for want, args := range map[string][]string{
		"no golden case":               {t.TempDir()},
		`--isa "avx": want auto, `:     {flux, "--isa", "avx"},
		`--engine "cuda": want native`: {flux, "--engine", "cuda"},
		"--stages 0":                   {flux, "--stages", "0"},
		`--shares "0,1"`:               {flux, "--shares", "0,1"},
		`--shares "0.5"`:               {flux, "--shares", "0.5"},
		"add --shares 2":               {flux, "--kv", "int8"},
		`--kv "fp8": want int8`:        {flux, "--kv", "fp8", "--shares", "2"},
		`--state-bits "5"`:             {flux, "--state-bits", "5"},
		"with --kv or --tensor":        {flux, "--state-bits", "3", "--tensor", "2"},
		`--tensor "0"`:                 {flux, "--tensor", "0"},
		`--tensor "60,"`:               {flux, "--tensor", "60,"},
		"goes with --tensor":           {flux, "--sums"},
		"use one of them":              {flux, "--tensor", "2", "--shares", "1,1"},
		"--output":                     {flux, "-o", "yml"},
		"folder of a cas":              {},
	} {
		if out, errs, code := verifyRun(t, args...); code != cmdutil.ExitUsage || !strings.Contains(errs, want) || out != "" {
			t.Errorf("%v: exit %d, %q, want an error about %q", args, code, errs, want)
		}
	}
}
