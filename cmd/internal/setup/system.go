// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/cmd/internal/setup/autostart"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/transport/identity"
)

// system is the manager's access to the PC and its cluster. Methods without a context return promptly.
type system interface {
	// readMembership returns the role that the data directory's identity implies.
	readMembership() flow.Role
	// readClusterID returns "" if the data directory has no readable cluster.
	readClusterID() string
	// findExternal returns flow.Facts.External. It is valid only while the manager has no child.
	findExternal() string
	// hasLoopbackCluster reports whether this PC coordinates a cluster whose addresses are all on loopback.
	hasLoopbackCluster() bool
	// findNetworkSetting returns flow.Facts.NetworkSetting.
	findNetworkSetting() string
	// hasJobSetting reports whether the user has set the clients of jobs.
	hasJobSetting() bool
	// readAllNodesSetting returns the user's own setting for the consent to all installed nodes.
	readAllNodesSetting() (isAllowed, isSet bool)
	isPaused() bool
	setPaused(bool) error
	startsAtLogin() bool
	setStartAtLogin(bool) error
	openCopies() copyStore

	specifyChild(context.Context, storedState) childSpec
	// runChild returns when the child has exited. The end of the context stops it.
	runChild(context.Context, childSpec) childExit
	observe(context.Context, flow.Role) flow.Cluster
	// isChildAlive reports whether the child's process answers. It also does so while it starts or measures.
	isChildAlive(context.Context) bool
	// checkClock returns nil unless this PC's date makes the cluster's certificates invalid.
	checkClock(context.Context, flow.Role) *flow.WrongClock
	listReplacedPorts(flow.Role) []int
	// restoreDatabase and resetDatabase keep the damaged database aside. The child must be stopped.
	restoreDatabase(context.Context) error
	resetDatabase(context.Context) error
	// ensureConnection returns a valid connection line for the node pack. It keeps the token of line if possible.
	ensureConnection(ctx context.Context, line string) (string, error)

	invite(context.Context, pairing.Callbacks) (name string, err error)
	discover(context.Context) []flow.Inviter
	join(ctx context.Context, address string, confirm pairing.Confirm) (inviter string, err error)
	leave(context.Context) (notes []string, err error)
	removePC(ctx context.Context, name string) error

	// planTorch describes the installation that installTorch performs. It returns nil if none is needed.
	planTorch(context.Context) ([]string, error)
	installTorch(context.Context, func(screen.Progress)) error
	// surveyComfyUIs returns an error with an otherwise valid survey if the first PC's report cannot be used.
	surveyComfyUIs(ctx context.Context, owners *ComfyUI) (survey, error)
	// planComfyUI describes what installComfyUI needs besides its recipe. planTorch can take its place.
	planComfyUI(context.Context) ([]string, error)
	installComfyUI(context.Context, recipe.Recipe, func(screen.Progress)) error
	// deleteOldComfyUIs and deleteComfyUI delete only distorch's own. The child must be stopped.
	deleteOldComfyUIs()
	deleteComfyUI() error
	// checkFirewall also returns this PC's network if its Public profile keeps other PCs out, and otherwise nil.
	checkFirewall(context.Context) ([]screen.Problem, *flow.Network)
	// allowFirewall also makes the network with the id private, unless the id is empty.
	allowFirewall(ctx context.Context, networkID string) error
	listCreated(context.Context) []string
	deleteCreated(context.Context) (notes []string, err error)
}

// Options connect the manager to the commands.
type Options struct {
	Config     *config.Config // with absolute paths
	ConfigFile string         // absolute, or empty
	Log        *slog.Logger
	// ChildEnv makes a daemon exit when its standard input closes.
	ChildEnv string
	// HasSavedNetwork is true if `up` remembers ports or addresses that a new --address would discard.
	HasSavedNetwork bool
	// Leave takes the stopped machine out of its cluster. The note may be empty.
	Leave func(context.Context) (note string, err error)
}

// folder returns the manager's folder. A user cannot write to the service's data directory.
func (o Options) folder() string {
	if home, err := os.UserHomeDir(); err == nil && o.hasService() {
		return filepath.Join(config.OwnDir(runtime.GOOS, home), folderName)
	}
	return filepath.Join(o.Config.DataDir, folderName)
}

func (o Options) hasService() bool { return o.Config.DataDir == config.ServicePlaces().State }

// commonFlags returns the flags that give another process the same configuration.
func (o Options) commonFlags() []string {
	flags := []string{"--data-dir", o.Config.DataDir}
	if o.ConfigFile != "" {
		flags = append(flags, "--config", o.ConfigFile)
	}
	return flags
}

// localSystem is the real system.
type localSystem struct {
	Options
	// releaseLock unlocks lockFile, which Windows cannot delete while it is open.
	releaseLock func()
	childPID    atomic.Int64
	torchPlan   pytorch.Plan // used only by operations
	probing     sync.Mutex   // two probes of a lock would find each other
}

func (s *localSystem) readMembership() flow.Role {
	switch dir := s.Config.DataDir; {
	case !exists(dir, "cluster.json") || !isDataDir(dir):
		return ""
	case exists(dir, "ca.key"):
		return flow.First
	}
	return flow.Second
}

func (s *localSystem) readClusterID() string {
	dir, err := identity.OpenDir(s.Config.DataDir)
	if err != nil {
		return ""
	}
	cluster, err := dir.Cluster()
	if err != nil {
		return ""
	}
	return cluster.ID
}

func (s *localSystem) findExternal() string {
	s.probing.Lock()
	defer s.probing.Unlock()
	switch {
	case s.hasService():
		return "as a service"
	case isLocked(s.Config.DataDir, "coordinator.lock") || isLocked(s.Config.DataDir, "agent.lock"):
		return "as `distorch up` or `distorch agent`"
	}
	return ""
}

func (s *localSystem) hasJobSetting() bool { return s.isConfigured(jobClientsKey) }

func (s *localSystem) readAllNodesSetting() (isAllowed, isSet bool) {
	return s.Config.Agent.DirectJobs.AllNodes, s.isConfigured(allNodesKey)
}

func (s *localSystem) isPaused() bool { return pausefile.Dir(s.Config.DataDir).IsRequested() }

func (s *localSystem) setPaused(isPaused bool) error {
	return pausefile.Dir(s.Config.DataDir).SetRequested(isPaused)
}

func (s *localSystem) startsAtLogin() bool { return autostart.IsEnabled() }

func (s *localSystem) setStartAtLogin(isEnabled bool) error {
	claimPath := filepath.Join(s.folder(), loginClaim)
	if !isEnabled {
		if err := autostart.Disable(); err != nil {
			return err
		}
		return os.RemoveAll(claimPath)
	}
	wasClaimed := exists(claimPath)
	if err := s.claim(loginClaim); err != nil {
		return err
	}
	err := autostart.Enable(s.programPath(), append([]string{"setup", "--at-login"}, s.commonFlags()...)...)
	if err != nil && !wasClaimed {
		return errors.Join(err, os.Remove(claimPath))
	}
	return err
}

func (s *localSystem) join(ctx context.Context, address string, confirm pairing.Confirm) (string, error) {
	dir, err := identity.OpenDir(s.Config.DataDir)
	if err != nil {
		return "", err
	}
	joined, err := pairing.Join(ctx, dir, address, s.Config.Agent.Name, confirm)
	return joined.Inviter, err
}

func (s *localSystem) leave(ctx context.Context) ([]string, error) {
	if s.readMembership() == "" {
		return nil, nil
	}
	note, err := s.Leave(ctx)
	if note == "" {
		return nil, err
	}
	return []string{note}, err
}
