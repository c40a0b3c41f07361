// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/service"
	"github.com/distorch/distorch/internal/wholefile"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// serviceReadyTime is how long an installation waits: a first start measures
	// the machine.
	serviceReadyTime = 2 * time.Minute
	serviceLookEvery = 500 * time.Millisecond
	// tokenFile is where the state has the token that the service joins with.
	tokenFile = "join-token"
)

func newServiceInstall(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "install",
		Short: "Start up, agent or coordinator with the machine, with the flags that follow",
		Long: `Takes the command that the service is to run, with its flags:

  sudo distorch service install up --models ~/models
  sudo distorch service install agent --join-file token.txt --models ~/models

The flags become a file of settings, which can be edited and which a later
installation changes only where it says something else. The service runs as you, or
as --user. Its state is kept where the system has it for services; a cluster that
you ran by hand before goes on there. All commands find it.`,
	})
	for _, run := range []*cobra.Command{newUp(env), newCoordinator(env), newAgent(env)} {
		i := &installing{Env: env, command: run.Name()}
		run.Short = "Install a service that runs `distorch " + i.command + "`"
		run.Long = ""
		run.Flags().StringVar(&i.user, "user", "", "who it runs as; who called sudo unless given")
		run.Flags().BoolVar(&i.show, "print", false, "show what would be written, and change nothing")
		run.RunE = func(cmd *cobra.Command, _ []string) error { return i.run(cmd) }
		root.AddCommand(run)
	}
	return root
}

// installing is one `distorch service install COMMAND`.
type installing struct {
	*cmdutil.Env
	command, user string
	show          bool

	places config.Places
	cfg    *config.Config
	fresh  bool // something is said that the file of settings does not have
	as     *user.User
	token  string
}

func (i *installing) run(cmd *cobra.Command) error {
	if !i.show {
		if err := administrator(); err != nil {
			return err
		}
	}
	if err := i.settle(cmd); err != nil {
		return err
	}
	spec, err := i.spec(cmd.Flags())
	if err != nil {
		return err
	}
	settings, err := i.settings()
	if err != nil {
		return err
	}
	if i.show {
		_, err := fmt.Fprintf(i.Stdout, "# %s\n%s\n%s", i.places.Settings, settings, service.Text(spec))
		return err
	}
	if err := i.prepare(settings); err != nil {
		return err
	}
	started, err := service.Install(cmd.Context(), spec)
	if err != nil {
		return err
	}
	if !started {
		_, err := fmt.Fprintln(i.Stdout, "service installed; it starts when the machine boots")
		return err
	}
	if _, err := assemble.Settle(cmd.Context(), i.cfg); err != nil { // the service would wait for it
		return cmdutil.UsageError(fmt.Errorf("the service is installed, and tries again until this is mended: %w", err))
	}
	return i.await(cmd.Context())
}

// settle reads what is wanted: the flags over the settings that are there.
func (i *installing) settle(cmd *cobra.Command) (err error) {
	i.places = config.ServicePlaces()
	if i.ConfigFile == "" && cmdutil.FileExists(i.places.Settings) {
		i.ConfigFile = i.places.Settings
	}
	if i.cfg, _, err = i.LoadConfig(cmd); err != nil {
		return err
	}
	if i.command != partCoordinator {
		if err := assemble.Check(i.cfg); err != nil {
			return cmdutil.UsageError(err)
		}
	}
	if i.as, err = serviceUser(i.user); err != nil {
		return cmdutil.UsageError(err)
	}
	join := ""
	if f := cmd.Flags().Lookup("join"); f != nil {
		join = f.Value.String()
	}
	key, file := i.joinFile()
	if join != "" && i.cfg.Origin(key).Source == "file" {
		*file = "" // of the installation before
	}
	if i.token, err = (&agentCommand{Env: i.Env, join: join}).token(*file); err != nil {
		return err
	}
	if i.token != "" {
		if _, err := identity.ParseToken(i.token); err != nil {
			return cmdutil.UsageError(err)
		}
	}
	if i.cfg.Origin("data_dir").Source == "default" {
		i.cfg.DataDir = i.places.State
	}
	moves := i.cfg.DataDir == i.places.State && member(config.OwnDir(runtime.GOOS, i.as.HomeDir))
	if i.token == "" && !moves && !member(i.cfg.DataDir) {
		given := ""
		if cmd.Flags().Changed("join-file") {
			given = *file
		}
		if err := emptyToken(cmd.Flags(), given, i.command); err != nil { // the service would make a cluster of its own
			return err
		}
	}
	return i.cfg.Absolute()
}

// joinFile is the setting with the file of the service's token.
func (i *installing) joinFile() (key string, file *string) {
	if i.command == partAgent {
		return "agent.join_file", &i.cfg.Agent.JoinFile
	}
	return "coordinator.join_file", &i.cfg.Coordinator.JoinFile
}

// spec is the service: flags that are no settings stay on its command line.
func (i *installing) spec(flags *pflag.FlagSet) (service.Spec, error) {
	program, err := os.Executable()
	if err != nil {
		return service.Spec{}, err
	}
	if program, err = filepath.EvalSymlinks(program); err != nil {
		return service.Spec{}, err
	}
	if !i.show && strings.HasPrefix(program, filepath.Clean(os.TempDir())+string(filepath.Separator)) {
		return service.Spec{}, cmdutil.UsageError(fmt.Errorf("%s is lost when the machine restarts; copy it to where programs are, such as /usr/local/bin, and run it there", program))
	}
	s := service.Spec{
		Program: program, Args: []string{i.command, "--config", i.places.Settings}, User: i.as.Username,
		State: i.cfg.DataDir, Default: i.cfg.DataDir == i.places.State, Reads: slices.Clone(i.cfg.Models.Dirs),
	}
	if i.cfg.Models.ComfyUI != "" {
		s.Reads = append(s.Reads, i.cfg.Models.ComfyUI)
	}
	flags.Visit(func(f *pflag.Flag) {
		if !config.Sets(f) && !slices.Contains([]string{"config", "join", "print", "ready-file", "user"}, f.Name) {
			s.Args = append(s.Args, "--"+f.Name+"="+f.Value.String())
		}
	})
	return s, nil
}

// settings are the text of the file.
func (i *installing) settings() ([]byte, error) {
	var said []config.Setting
	join, _ := i.joinFile()
	for _, s := range i.cfg.Settings() {
		switch {
		case s.Key == "data_dir":
		case s.Key == "agent.join_file", s.Key == "coordinator.join_file":
			if s.Value = filepath.Join(i.cfg.DataDir, tokenFile); i.token == "" || s.Key != join {
				continue
			}
		case s.Origin.Source == "default":
			continue
		}
		i.fresh = i.fresh || s.Origin.Source != "file" || s.Origin.Name != i.places.Settings
		said = append(said, s)
	}
	var b bytes.Buffer
	fmt.Fprintf(&b, "# Settings of distorch's service. `distorch config show` lists what there is. After a\n# change: %s\n", service.Restart)
	err := output.Write(&b, output.YAML, nested(said, ""))
	return b.Bytes(), err
}

// prepare writes the settings and makes the data directory, with the state that the
// user's own had.
func (i *installing) prepare(settings []byte) error {
	if err := os.MkdirAll(filepath.Dir(i.places.Settings), 0o755); err != nil {
		return err
	}
	from, err := i.before()
	if err != nil {
		return err
	}
	if from != "" {
		if err := move(from, i.cfg.DataDir); err != nil {
			return fmt.Errorf("move %s to %s: %w", from, i.cfg.DataDir, err)
		}
		fmt.Fprintf(i.Stdout, "this machine's state was moved from %s to %s\n", from, i.cfg.DataDir)
	}
	if err := os.MkdirAll(i.cfg.DataDir, 0o700); err != nil {
		return err
	}
	if i.token != "" {
		if err := wholefile.Bytes(filepath.Join(i.cfg.DataDir, tokenFile), wholefile.Private, []byte(i.token+"\n")); err != nil {
			return err
		}
	}
	if err := own(i.cfg.DataDir, i.as); err != nil {
		return err
	}
	if !i.fresh && cmdutil.FileExists(i.places.Settings) {
		return nil // with the comments that it may have
	}
	return wholefile.Bytes(i.places.Settings, 0o644, settings) // it has no secrets
}

// member says whether a data directory belongs to a cluster.
func member(dir string) bool { return cmdutil.FileExists(filepath.Join(dir, "cluster.json")) }

// before is the data directory that the user had until now, if the service's is
// empty and it belongs to the cluster that is to be joined.
func (i *installing) before() (string, error) {
	dir := config.OwnDir(runtime.GOOS, i.as.HomeDir)
	if i.cfg.DataDir != i.places.State || !member(dir) || member(i.places.State) {
		return "", nil
	}
	d, err := identity.OpenDir(dir)
	if err != nil {
		return "", err
	}
	c, err := d.Cluster()
	if err != nil {
		return "", err
	}
	if i.token != "" {
		if t, err := identity.ParseToken(i.token); err != nil || t.Cluster != c.ID {
			return "", nil
		}
	}
	locks, err := hold(d, partCoordinator, partAgent, partEtcd)
	if err := errors.Join(err, own(dir, i.as)); err != nil { // the locks too: the user goes on here
		return "", err
	}
	return dir, release(locks)
}

// move gives a folder another place, maybe on another disk.
func move(from, to string) error {
	if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
		return err
	}
	if err := os.Remove(to); err != nil && !errors.Is(err, fs.ErrNotExist) { // an empty one, or of no cluster
		if err := os.Rename(to, to+time.Now().UTC().Format(".before-20060102-150405")); err != nil {
			return err
		}
	}
	if os.Rename(from, to) == nil {
		return nil
	}
	if err := copyTree(from, to); err != nil {
		return errors.Join(err, os.RemoveAll(to))
	}
	return os.RemoveAll(from)
}

func copyTree(from, to string) error {
	return filepath.WalkDir(from, func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(from, path)
		if err != nil {
			return err
		}
		target := filepath.Join(to, rel)
		switch {
		case e.IsDir():
			return os.Mkdir(target, 0o700)
		case !e.Type().IsRegular():
			return fmt.Errorf("%s is no regular file", path)
		}
		in, err := os.Open(path)
		if err != nil {
			return err
		}
		defer in.Close()
		out, err := os.OpenFile(target, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
		if err != nil {
			return err
		}
		_, err = io.Copy(out, in)
		if err == nil {
			err = out.Sync()
		}
		return errors.Join(err, out.Close())
	})
}

// await says what the service does until it is ready, or why it is not.
func (i *installing) await(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, serviceReadyTime)
	defer cancel()
	tick := time.NewTicker(serviceLookEvery)
	defer tick.Stop()
	fmt.Fprintln(i.Stderr, "distorch: service installed; it starts, and measures this machine the first time")
	for {
		v, err := serviceStatus(ctx)
		switch {
		case err != nil && ctx.Err() == nil:
			return err
		case v.Ready:
			_, err := fmt.Fprintf(i.Stdout, "service ready; it starts with this machine. `distorch service status` says how it is, %s what it logs\n", service.Logs)
			return err
		}
		if v.failed {
			return i.late(ctx, v)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return i.late(context.WithoutCancel(ctx), v)
		}
	}
}

// late shows the service's last words.
func (i *installing) late(ctx context.Context, v serviceView) error {
	if tail := service.Tail(ctx); tail != "" {
		fmt.Fprintln(i.Stderr, strings.TrimSpace(tail))
	}
	why := []string{v.Detail}
	for _, part := range []string{partCoordinator, partAgent} {
		if says := v.Parts[part]; says != "" && says != "ready" {
			why = append(why, part+": "+says)
		}
	}
	if v.failed {
		return fmt.Errorf("the service is installed and does not start: %s; mend it and install it again, or run %s", strings.Join(why, ", "), service.Restart)
	}
	return cmdutil.UnreachableError(fmt.Errorf("the service is installed and was not ready in %v: %s; it goes on trying, and %s has its log", serviceReadyTime, strings.Join(why, ", "), service.Logs))
}
