// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/store"
)

// stopTimeout is how long a child may take to exit before it is killed.
const stopTimeout = 10 * time.Second

// jobClientsKey is the setting that holds the consent to direct jobs.
const jobClientsKey = "agent.direct_jobs.clients"

// isConfigured reports whether the user has set a key.
func (o Options) isConfigured(key string) bool {
	source := o.Config.Origin(key).Source
	return source != "default" && source != config.SourceFound
}

func (s *localSystem) specifyChild(ctx context.Context, stored storedState) childSpec {
	spec := childSpec{role: stored.Role, comfyUI: stored.ComfyUI, allowsJobs: stored.JobConsent == flow.Allowed}
	if info, err := os.Stat(s.programPath()); err == nil {
		spec.build = info.ModTime().UnixNano()
	}
	if spec.role == flow.First && !s.HasSavedNetwork && !slices.ContainsFunc([]string{"address", "coordinator.listen", "coordinator.advertise"}, s.isConfigured) {
		spec.address = loopbackAddress
		if !stored.listensOnLoopback() {
			spec.address = advertise.ChooseAddress(ctx, s.Config.DataDir, stored.HasPeers)
		}
	}
	return spec
}

// buildCommand returns the child's command. The user's settings take precedence over the manager's.
func (s *localSystem) buildCommand(ctx context.Context, spec childSpec) *exec.Cmd {
	args, settings := []string{"agent"}, map[string]string{"log.level": "warn"}
	maps.Copy(settings, s.openCopies().listSettings())
	if spec.role == flow.First {
		args = []string{"up"}
		settings["agent.beside_client"] = "true"
	}
	if spec.address != "" {
		args = append(args, "--address", spec.address)
	}
	if c := spec.comfyUI; c != nil {
		settings["agent.torch.python"], settings["models.path_files"] = c.Python, filepath.Join(s.folder(), modelPathsFile)
		if u, err := url.Parse(c.URL); err == nil && spec.role == flow.Second {
			settings["agent.auto_pause_comfy_port"] = u.Port()
		}
		if command, err := json.Marshal(c.GuestCommand); err == nil && c.canRunJobs() && spec.role == flow.Second {
			settings["agent.direct_jobs.command"] = string(command)
			if spec.allowsJobs {
				settings[jobClientsKey] = clientName
			}
		}
		dir := c.Dir
		if (catalog.Folders{ComfyUI: dir}).Check() != nil {
			dir = "" // ComfyUI runs without a models folder, but the agent would refuse it
		}
		if !s.isConfigured("models.comfyui") {
			args = append(args, "--comfyui="+dir)
		}
	} else if installed := pytorch.Inspect(); installed.IsOurs && installed.IsComplete {
		settings["agent.torch.python"] = installed.Python
	}
	cmd := exec.CommandContext(context.WithoutCancel(ctx), s.programPath(), append(args, s.commonFlags()...)...)
	cmd.Env = append(os.Environ(), s.ChildEnv)
	for key, value := range settings {
		if value != "" && !s.isConfigured(key) {
			cmd.Env = append(cmd.Env, config.Env(key)+"="+value)
		}
	}
	return cmd
}

func (s *localSystem) runChild(ctx context.Context, spec childSpec) childExit {
	if exit, isTaken := s.findTakenPort(ctx, spec.role); isTaken {
		return exit
	}
	failToStart := func(err error) childExit {
		return newExit(exitBlocked, "Cannot start "+s.programPath()+": "+err.Error(), "Check the free disk space, and that no security program blocks this file.")
	}
	cmd := s.buildCommand(ctx, spec)
	input, err := cmd.StdinPipe()
	if err != nil {
		return failToStart(err)
	}
	defer input.Close()
	log := filepath.Join(s.folder(), childLogFile)
	_ = os.Truncate(log, 0) // it is missing at the first start
	process, err := child.Start("distorch", cmd, log, nil)
	if err != nil {
		return failToStart(err)
	}
	s.childPID.Store(int64(process.PID()))
	defer context.AfterFunc(ctx, func() {
		_ = input.Close() // the child then exits without a drain
		if err := process.Stop(stopTimeout); err != nil {
			s.Log.Warn("cannot stop distorch gracefully", "error", err)
		}
	})()
	process.Succeeded()
	if spec.role == flow.Second && ctx.Err() == nil {
		if _, _, err := s.listNodes(ctx, spec.role); errors.Is(err, store.ErrDenied) {
			return childExit{problem: screen.Problem{What: "Your other PC has removed this PC."}, reason: exitRemoved}
		}
	}
	what := fmt.Sprintf("distorch has stopped (%v).", cmd.ProcessState)
	if line, isError := strings.CutPrefix(process.Tail(1)[0], "distorch: "); isError && cmd.ProcessState.ExitCode() > 0 {
		what = "distorch has stopped: " + line
	}
	return newExit(exitCrashed, what, "If this continues, report it with the file "+filepath.Join(s.Config.DataDir, "recent.log")+".")
}

func newExit(reason exitReason, what, fix string) childExit {
	return childExit{problem: screen.Problem{Severity: screen.Error, What: what, Fix: fix}, reason: reason}
}

// findTakenPort tests the child's ports on loopback, where listening shows no firewall prompt.
func (s *localSystem) findTakenPort(ctx context.Context, role flow.Role) (_ childExit, isTaken bool) {
	type setting struct{ key, address string }
	ports := []setting{{"agent.listen", s.Config.Agent.Listen}}
	if c := s.Config.Coordinator; role == flow.First {
		ports = append(ports, setting{"coordinator.listen", c.Listen}, setting{"coordinator.etcd.client_listen", c.Etcd.ClientListen})
	}
	for _, p := range ports {
		_, port, _ := net.SplitHostPort(p.address) //nolint:errcheck // the configuration is validated
		listener, err := network.ListenConfig{}.Listen(ctx, "tcp", net.JoinHostPort("127.0.0.1", port))
		if err != nil {
			return newExit(exitBlocked, "TCP port "+port+" is taken by another program, or reserved by the system.",
				"Close that program, which may be a distorch service or another user's distorch. If you cannot find it, restart the PC. "+
					"To use another port, set the environment variable "+config.Env(p.key)+"."), true
		}
		_ = listener.Close() // it has accepted nothing
	}
	return childExit{}, false
}
