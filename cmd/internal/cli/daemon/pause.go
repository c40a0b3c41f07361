// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/transport/identity"
)

// confirmTimeout is how long pause and resume wait for the agent.
const confirmTimeout = 30 * time.Second

type pauseView struct {
	Name      string `json:"node_name"`
	NodeID    string `json:"node_id"`
	Paused    bool   `json:"paused"`
	Confirmed bool   `json:"confirmed"` // by a running agent
	pausefile.Status
}

func newPause(env *cmdutil.Env) *cobra.Command {
	return withPauseAction(env, true, &cobra.Command{
		Use:   "pause",
		Short: "Free this machine's GPUs until you resume",
		Long: `Unloads the cluster's models from this machine, and takes no work until "distorch
resume", even after a restart. Running images continue on the other machines, or wait
if they fit nowhere else. It needs neither the operator's key nor the network.`,
		Example: `# Free the GPU for a game.
distorch pause`,
	})
}

func newResume(env *cmdutil.Env) *cobra.Command {
	return withPauseAction(env, false, &cobra.Command{
		Use:   "resume",
		Short: "Let the cluster use this machine again",
		Long: `Ends the pause that "distorch pause" began. The machine still pauses by itself while
a game or its own ComfyUI uses a GPU, unless agent.auto_pause is false.`,
		Example: `# Take work again.
distorch resume`,
	})
}

func withPauseAction(env *cmdutil.Env, shouldPause bool, cmd *cobra.Command) *cobra.Command {
	format := cmdutil.AddOutputFlag(cmd)
	cmd.Args = cmdutil.Args(0)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		cfg, _, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		var v pauseView
		dir, err := openJoinedDir(cfg)
		if err == nil {
			v, err = requestPause(cmd.Context(), dir, shouldPause)
		}
		if errors.Is(err, fs.ErrPermission) {
			return fmt.Errorf("%w; run this as the agent's user, or as an administrator for a Windows service", err)
		}
		if err != nil {
			return err
		}
		return env.PrintLine(*format, v, v.summary())
	}
	return cmd
}

// requestPause stores or withdraws the request, and waits until a running agent has obeyed.
func requestPause(ctx context.Context, dir identity.Dir, shouldPause bool) (pauseView, error) {
	creds, err := dir.Load(identity.SlotNode)
	if err != nil {
		return pauseView{}, fmt.Errorf("find the node of %s; pass the --data-dir that its agent uses: %w", dir.Path(), err)
	}
	v, files := pauseView{Name: creds.Self().Name, NodeID: creds.Self().ID, Paused: shouldPause}, pausefile.Dir(dir.Path())
	if err := files.SetRequested(shouldPause); err != nil {
		return v, fmt.Errorf("store the request: %w", err)
	}
	locks, err := lockComponents(dir, componentAgent)
	if _, isRunning := errors.AsType[*inUseError](err); !isRunning {
		return v, errors.Join(err, unlock(locks))
	}
	for deadline := time.Now().Add(confirmTimeout); time.Now().Before(deadline); {
		status, err := files.ReadStatus()
		if errors.Is(err, fs.ErrNotExist) {
			return v, nil
		}
		if err == nil && (status.Cause == pausefile.CauseOwner) == shouldPause {
			v.Status, v.Paused, v.Confirmed = status, status.Cause != "", true
			return v, nil
		}
		if !backoff.Sleep(ctx, 100*time.Millisecond) {
			return v, context.Cause(ctx)
		}
	}
	return v, fmt.Errorf("the request is stored, but the agent of node %s has not confirmed it within %v; read its log, or restart it", v.Name, confirmTimeout)
}

func (v pauseView) summary() string {
	switch {
	case !v.Confirmed && v.Paused:
		return "node " + v.Name + " will be paused when its agent has started; `distorch resume` ends the pause"
	case !v.Confirmed:
		return "node " + v.Name + " will take work when its agent has started"
	case v.Cause == pausefile.CauseOwner:
		return "node " + v.Name + " is paused and has unloaded its models; `distorch resume` ends the pause"
	case v.Paused:
		return "node " + v.Name + " stays paused while " + v.Detail + ", and resumes automatically; to turn automatic pauses off, set agent.auto_pause to false"
	}
	return "node " + v.Name + " takes work again"
}
