// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"runtime"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/health"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/service"
)

func newService(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "service",
		Short: "Have this machine start distorch when it boots",
	})
	root.AddCommand(newServiceInstall(env), newServiceStatus(env), newServiceUninstall(env))
	return root
}

func newServiceUninstall(env *cmdutil.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "uninstall",
		Short: "Stop the service and remove it; settings and state are kept",
		Args:  cmdutil.Args(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := administrator(); err != nil {
				return err
			}
			if err := service.Uninstall(cmd.Context()); errors.Is(err, service.ErrAbsent) {
				return cmdutil.NotFoundError(err)
			} else if err != nil {
				return err
			}
			at := config.ServicePlaces()
			_, err := fmt.Fprintf(env.Stdout, "service removed; kept: its settings %s and its state %s\n", at.Settings, at.State)
			return err
		},
	}
}

type serviceView struct {
	Installed bool              `json:"installed"`
	Running   bool              `json:"running"`
	Boot      bool              `json:"starts_at_boot"`
	Detail    string            `json:"detail,omitempty"` // the system's words
	Ready     bool              `json:"ready"`
	Parts     map[string]string `json:"parts,omitempty"`
	Version   string            `json:"version,omitempty"`
	Health    string            `json:"health,omitempty"` // address
	Settings  string            `json:"settings,omitempty"`
	State     string            `json:"state,omitempty"`
	Logs      string            `json:"logs,omitempty"` // command that shows them

	failed bool
}

func newServiceStatus(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Say whether the service runs and whether its parts are ready",
		Long: `Says whether the service is installed, runs, starts when the machine boots, and
whether its coordinator and its agent are ready. Ends with code 3 if it is not
installed, and with 5 if it does not run or is not ready.`,
		Args: cmdutil.Args(0),
	}
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		v, err := serviceStatus(cmd.Context())
		if err != nil {
			return err
		}
		if *format != output.Table {
			err = output.Write(env.Stdout, *format, v)
		} else {
			err = v.write(env.Stdout)
		}
		switch {
		case err != nil:
			return err
		case !v.Installed:
			return cmdutil.NotFoundError(errors.New("the service is not installed; `distorch service install up` or `distorch service install agent` does it"))
		case !v.Running:
			return cmdutil.UnreachableError(errors.New("the service does not run; its log says why: " + service.Logs))
		case !v.Ready:
			return cmdutil.UnreachableError(errors.New("the service is not ready yet"))
		}
		return nil
	}
	return cmd
}

func serviceStatus(ctx context.Context) (serviceView, error) {
	s, err := service.Query(ctx)
	if err != nil || !s.Installed {
		return serviceView{}, err
	}
	cfg, err := serviceSettings()
	if err != nil {
		return serviceView{}, err
	}
	v := serviceView{
		Installed: true, Running: s.Running, Boot: s.Boot, Detail: s.Detail,
		Settings: config.ServicePlaces().Settings, State: cfg.DataDir, Logs: service.Logs, failed: s.Failed,
	}
	if !s.Running {
		return v, nil
	}
	if cfg.Health.Listen == "" { // nothing says more than that it runs
		v.Ready, v.Parts = true, map[string]string{"process": "runs; its health port is off (health.listen)"}
		return v, nil
	}
	var status health.Status
	v.Health, status, err = healthHere(ctx, cfg)
	if err != nil {
		v.Parts = map[string]string{"process": err.Error()}
		return v, nil
	}
	v.Ready, v.Parts, v.Version = status.Ready(), status.Parts, status.Version
	return v, nil
}

// serviceSettings are what the service was installed with.
func serviceSettings() (*config.Config, error) {
	return config.Load(nil, config.ServicePlaces().Settings)
}

// healthHere is how the process of a data directory is, and the address that tells
// it. Another process may have the port of one that was killed.
func healthHere(ctx context.Context, cfg *config.Config) (string, health.Status, error) {
	r, err := healthOf(cfg.DataDir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return cfg.Health.Listen, health.Status{}, errStarts
	case errors.Is(err, fs.ErrPermission): // another user's: nothing says where
		r.Address = cfg.Health.Listen
	case err != nil:
		return cfg.Health.Listen, health.Status{}, err
	}
	status, err := askHealth(ctx, r.Address)
	if err == nil && r.PID != 0 && status.PID != r.PID {
		err = errStarts
	}
	return r.Address, status, err
}

// errStarts is said of a process that has not opened its health port yet.
var errStarts = errors.New("it does not answer yet")

// askHealth asks a process of this machine whether it is ready.
func askHealth(ctx context.Context, address string) (health.Status, error) {
	var s health.Status
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+health.Dialled(address)+"/readyz", nil)
	if err != nil {
		return s, err
	}
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}} // no proxy of the environment
	resp, err := client.Do(req)
	if err != nil {
		return s, errStarts
	}
	defer resp.Body.Close()
	return s, json.NewDecoder(io.LimitReader(resp.Body, 64<<10)).Decode(&s)
}

func (v serviceView) write(w io.Writer) error {
	if !v.Installed {
		return nil
	}
	yes := func(b bool) string {
		if b {
			return "yes"
		}
		return "no"
	}
	rows := [][]string{{"service", v.Detail}, {"starts at boot", yes(v.Boot)}}
	for _, part := range []string{partCoordinator, partAgent, "process"} {
		if says := v.Parts[part]; says != "" {
			rows = append(rows, []string{part, says})
		}
	}
	rows = append(rows, []string{"settings", v.Settings}, []string{"state", v.State}, []string{"log", v.Logs})
	for _, r := range rows {
		if _, err := fmt.Fprintf(w, "%-15s %s\n", r[0], output.Clean(r[1])); err != nil {
			return err
		}
	}
	return nil
}

// administrator refuses everybody who may not change this machine's services.
func administrator() error {
	if mayManage() {
		return nil
	}
	return cmdutil.UsageError(fmt.Errorf("this changes the machine's services; run it as administrator: %s", elevated(os.Args)))
}

// elevated is a command line as an administrator types it.
func elevated(args []string) string {
	if elevate == "" {
		return "open PowerShell with \"Run as administrator\" and type it there"
	}
	words := []string{elevate}
	for _, a := range args {
		words = append(words, diagnose.Quote(runtime.GOOS, a))
	}
	return strings.Join(words, " ")
}
