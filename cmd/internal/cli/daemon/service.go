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
	"github.com/distorch/distorch/cmd/internal/service"
	"github.com/distorch/distorch/internal/base/network"
)

func newService(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "service",
		Short: "Start distorch at boot as a system service",
		Long: `Manages the system service that starts distorch at boot and restarts it if it exits.
It uses systemd on Linux, launchd on macOS and the service manager on Windows. The
macOS and Windows services have not been tested on real machines.`,
		Example: `# Start the cluster at boot.
sudo distorch service install up --comfyui ~/ComfyUI

# Check that the service is running.
distorch service status`,
	})
	root.AddCommand(newServiceInstall(env), newServiceStatus(env), newServiceUninstall(env))
	return root
}

func newServiceUninstall(env *cmdutil.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "uninstall",
		Short: "Stop and remove the service, keeping its settings and state",
		Long: `Stops the service and removes it. Its configuration file and data directory are kept.
It needs administrator rights. The exit code is 3 if the service is not installed.`,
		Example: `# Remove the service.
sudo distorch service uninstall

# Afterwards, take this machine out of its cluster too.
distorch leave`,
		Args: cmdutil.Args(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := requireAdmin(); err != nil {
				return err
			}
			if err := service.Uninstall(cmd.Context()); errors.Is(err, service.ErrAbsent) {
				return cmdutil.NotFoundError(err)
			} else if err != nil {
				return err
			}
			at := config.ServicePlaces()
			_, err := fmt.Fprintf(env.Stdout, "service removed; its settings (%s) and its state (%s) are kept\n", at.Settings, at.State)
			return err
		},
	}
}

type serviceView struct {
	Installed bool              `json:"installed"`
	Running   bool              `json:"running"`
	Boot      bool              `json:"starts_at_boot"`
	Detail    string            `json:"detail,omitempty"` // the service manager's own description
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
		Short: "Show whether the service is running and ready",
		Long: `Shows whether the service is installed, running and enabled at boot, and whether its
coordinator and agent are ready. It also prints the command that shows the log. The
exit code is 3 if the service is not installed, and 5 if it is not running or not
ready.`,
		Example: `# Check the service.
distorch service status

# Print the status for a script.
distorch service status -o json`,
		Args: cmdutil.Args(0),
	}
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		v, err := serviceStatus(cmd.Context())
		if err != nil {
			return err
		}
		err = env.Print(*format, v, v.write)
		switch {
		case err != nil:
			return err
		case !v.Installed:
			return cmdutil.NotFoundError(errors.New("the service is not installed; run `distorch service install up` or `distorch service install agent`"))
		case !v.Running:
			return cmdutil.UnreachableError(errors.New("the service is not running; see its log: " + service.Logs))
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
	cfg, err := config.Load(nil, config.ServicePlaces().Settings)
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
	if cfg.Health.Listen == "" { // readiness is unknown without the health port
		v.Ready, v.Parts = true, map[string]string{"process": "running; its health port is off (health.listen)"}
		return v, nil
	}
	var status health.Status
	v.Health, status, err = localHealth(ctx, cfg)
	if err != nil {
		v.Parts = map[string]string{"process": err.Error()}
		return v, nil
	}
	v.Ready, v.Parts, v.Version = status.Ready(), status.Parts, status.Version
	return v, nil
}

// localHealth returns the health address and status of the process that uses cfg's data directory.
// It compares process ids, because another process may have taken over the port of a killed one.
func localHealth(ctx context.Context, cfg *config.Config) (string, health.Status, error) {
	r, err := health.ReadRecord(cfg.DataDir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return cfg.Health.Listen, health.Status{}, errStarting
	case errors.Is(err, fs.ErrPermission): // another user's directory: assume the configured address
		r.Address = cfg.Health.Listen
	case err != nil:
		return cfg.Health.Listen, health.Status{}, err
	}
	status, err := fetchHealth(ctx, r.Address)
	if err == nil && r.PID != 0 && status.PID != r.PID {
		err = errStarting
	}
	return r.Address, status, err
}

// errStarting means that the process has not opened its health port yet.
var errStarting = errors.New("it does not answer yet")

// fetchHealth requests /readyz from a process on this machine.
func fetchHealth(ctx context.Context, address string) (health.Status, error) {
	var s health.Status
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+health.Dialled(address)+"/readyz", nil)
	if err != nil {
		return s, err
	}
	client := http.Client{Transport: &http.Transport{DialContext: network.Dialer{}.DialContext, DisableKeepAlives: true}} // no proxy of the environment
	resp, err := client.Do(req)
	if err != nil {
		return s, errStarting
	}
	defer resp.Body.Close()
	return s, json.NewDecoder(io.LimitReader(resp.Body, 64<<10)).Decode(&s)
}

func (v serviceView) write(w io.Writer) error {
	if !v.Installed {
		return nil
	}
	yes := map[bool]string{true: "yes", false: "no"}
	rows := [][]string{{"service", v.Detail}, {"starts at boot", yes[v.Boot]}}
	for _, part := range []string{componentCoordinator, componentAgent, "process"} {
		if state := v.Parts[part]; state != "" {
			rows = append(rows, []string{part, state})
		}
	}
	rows = append(rows, []string{"settings", v.Settings}, []string{"state", v.State}, []string{"log", v.Logs})
	p := &cmdutil.Printer{W: w}
	for _, r := range rows {
		p.Line("%-15s %s", r[0], r[1])
	}
	return p.Err
}

// requireAdmin returns an error unless the user may manage this machine's services.
func requireAdmin() error {
	if isAdmin() {
		return nil
	}
	return cmdutil.UsageError(fmt.Errorf("this changes the machine's services; run it as administrator: %s", elevated(os.Args)))
}

// elevated returns instructions for running a command line as administrator.
func elevated(args []string) string {
	if elevate == "" {
		return "open PowerShell with \"Run as administrator\" and type it there"
	}
	return elevate + " " + strings.Join(cmdutil.Map(args, func(a string) string { return diagnose.Quote(runtime.GOOS, a) }), " ")
}
