// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
)

func TestUpRemembersFlags(t *testing.T) {
	dir := t.TempDir()
	t.Setenv(config.Env("data_dir"), dir)
	start := func(line string) (*config.Config, error) {
		c := &upCommand{Env: &cmdutil.Env{Stderr: io.Discard}, withAgent: true, forget: strings.Contains(line, "--forget")}
		cmd := newUp(c.Env)
		if err := cmd.ParseFlags(strings.Fields(line)); err != nil {
			t.Fatal(err)
		}
		cfg, log, err := c.LoadConfig(cmd)
		if err != nil {
			t.Fatal(err)
		}
		c.startup = newStartupReporter(c.Env, cfg, log)
		if cfg, err = c.applySavedFlags(cmd, cfg); err != nil {
			return nil, err
		}
		return cfg, saveFlags(c.flagsToSave, dir)
	}
	models, _ := filepath.Abs("m")
	for _, step := range []struct{ line, nameVariable, want string }{
		{"", "", "|127.0.0.1:7800||[]|"},
		{"--address eth0 --agent-listen 0.0.0.0:9 --name den --memory 1GB --models m --comfy-listen 127.0.0.1:8188", "", "eth0|0.0.0.0:9|den|[m]|127.0.0.1:8188"},
		{"", "", "eth0|0.0.0.0:9|den|[" + models + "]|"},
		{"--name study", "", "eth0|0.0.0.0:9|study|[" + models + "]|"},
		{"--address localhost", "hall", "localhost|127.0.0.1:7800|hall|[" + models + "]|"},
		{"--forget", "", "|127.0.0.1:7800||[]|"},
		{"", "", "|127.0.0.1:7800||[]|"},
	} {
		t.Setenv(config.Env("agent.name"), step.nameVariable)
		cfg, err := start(step.line)
		if err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprintf("%s|%s|%s|%s|%s", cfg.Address, cfg.Agent.Listen, cfg.Agent.Name, cfg.Models.Dirs, cfg.Comfy.Listen); got != step.want {
			t.Errorf("up %s: %s, want %s", step.line, got, step.want)
		}
	}
	os.WriteFile(filepath.Join(dir, savedFlagsFile), []byte("{"), 0o600)
	if _, err := start(""); err == nil || !strings.Contains(err.Error(), "--forget") {
		t.Errorf("a damaged file gives %v", err)
	}
	if _, err := start("--forget"); err != nil {
		t.Error(err)
	}
}

func TestHasSavedNetwork(t *testing.T) {
	dir := t.TempDir()
	for saved, want := range map[string]bool{`{"address": ["eth0"], "name": ["den"]}`: false, `{"agent-listen": [":7900"]}`: true} {
		if err := os.WriteFile(filepath.Join(dir, savedFlagsFile), []byte(saved), 0o600); err != nil || hasSavedNetwork(dir) != want {
			t.Errorf("%s: want %v (%v)", saved, want, err)
		}
	}
}
