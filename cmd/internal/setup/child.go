// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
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
	"github.com/distorch/distorch/store"
)

// stopTimeout is how long a child may take to exit before it is killed.
const stopTimeout = 10 * time.Second

// jobClientsKey is the setting that holds the consent to jobs.
const jobClientsKey = "agent.direct_jobs.clients"

// allNodesKey is the setting that holds the consent to all installed nodes.
const allNodesKey = "agent.direct_jobs.all_nodes"

// isConfigured reports whether the user has set a key.
func (o Options) isConfigured(key string) bool {
	source := o.Config.Origin(key).Source
	return source != "default" && source != config.SourceFound
}

func (s *localSystem) specifyChild(ctx context.Context, stored storedState) childSpec {
	spec := childSpec{role: stored.Role, comfyUI: stored.ComfyUI, allowsJobs: stored.JobConsent == flow.Allowed}
	spec.allowsAllNodes = stored.allowsAllNodes()
	if stored.RecipeID != "" && !s.choosesComfyUI() && pytorch.InspectComfyUI().ID() == stored.RecipeID {
		spec.recipeID = stored.RecipeID
	}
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

// listJobSettings returns a sharing PC's settings for jobs. distorch's own ComfyUI precedes the owner's.
func (s *localSystem) listJobSettings(spec childSpec) map[string]string {
	settings := map[string]string{}
	if own := pytorch.InspectComfyUI(); own.ID() == spec.recipeID {
		settings[jobVersionKey], settings[jobPacksKey] = own.Version, strings.Join(own.ListPacks(), ",")
	} else if !s.isConfigured(jobVersionKey) {
		if !spec.comfyUI.canRunJobs() {
			return nil
		}
		command, _ := json.Marshal(spec.comfyUI.GuestCommand) //nolint:errcheck // strings always encode
		settings[jobCommandKey] = string(command)
	}
	if spec.allowsJobs {
		settings[jobClientsKey] = clientName
	}
	// That consent names the paired PC, so it must not extend to clients that a setting names.
	if spec.allowsAllNodes && !s.isConfigured(jobClientsKey) {
		settings[allNodesKey] = "true"
	}
	return settings
}

// buildCommand returns the child's command. The user's settings take precedence over the manager's.
func (s *localSystem) buildCommand(ctx context.Context, spec childSpec) *exec.Cmd {
	args, settings := []string{"agent"}, map[string]string{"log.level": "warn"}
	maps.Copy(settings, s.openCopies().listSettings())
	if spec.role == flow.First {
		args = []string{"up"}
		settings["agent.beside_client"] = "true"
	} else {
		maps.Copy(settings, s.listJobSettings(spec))
	}
	if spec.address != "" {
		args = append(args, "--address", spec.address)
	}
	if c := spec.comfyUI; c != nil {
		settings["agent.torch.python"], settings["models.path_files"] = c.Python, filepath.Join(s.folder(), modelPathsFile)
		if u, err := url.Parse(c.URL); err == nil && spec.role == flow.Second {
			settings["agent.auto_pause_comfy_port"] = u.Port()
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
	if exit, isBlocked := s.replaceTakenPorts(ctx, spec.role); isBlocked {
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
	return s.explainExit(cmd.ProcessState.ExitCode(), cmd.ProcessState.String(), process.Tail(1)[0])
}

func newExit(reason exitReason, what, fix string) childExit {
	return childExit{problem: screen.Problem{Severity: screen.Error, What: what, Fix: fix}, reason: reason}
}
