// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/dirlist"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/transport/identity"
)

// probeTimeout is how long restore tries to reach a coordinator that may still be running.
const probeTimeout = 2 * time.Second

type backupView struct {
	File        string      `json:"file,omitempty"`
	Cluster     string      `json:"cluster"`
	Node        string      `json:"node,omitempty"`
	Name        string      `json:"node_name,omitempty"`
	NodeID      string      `json:"node_id,omitempty"`
	Coordinator bool        `json:"coordinator"`
	State       bool        `json:"state"`
	Deployments *int        `json:"deployments,omitempty"` // of a restore
	Clients     *int        `json:"clients,omitempty"`
	Access      *accessView `json:"access,omitempty"` // after a restore
	Kept        string      `json:"kept,omitempty"`   // folder with the previous state
	Notes       []string    `json:"notes,omitempty"`
}

// accessView lists who can use a restored cluster, and who has lost access since the backup.
type accessView struct {
	Nodes            []string `json:"nodes"`
	Clients          []string `json:"clients"`
	RemovedNodes     []string `json:"removed_nodes,omitempty"`
	RevokedClients   []string `json:"revoked_clients,omitempty"`
	SuspendedClients []string `json:"suspended_clients,omitempty"`
}

// describeAccess fills v.Access and v.Notes, and returns the lines for people.
func (v *backupView) describeAccess(a backup.Access) string {
	v.Access = &accessView{append([]string{}, a.Nodes...), append([]string{}, a.Clients...), a.RemovedNodes, a.RevokedClients, a.SuspendedClients}
	list := func(names []string) string { return cmp.Or(output.Clean(strings.Join(names, ", ")), "none") }
	text := fmt.Sprintf("machines with access: %s\nclients with access: %s\n", list(a.Nodes), list(a.Clients))
	if len(a.RemovedNodes) > 0 {
		text += "machines that stay removed: " + list(a.RemovedNodes) + "\n"
	}
	if len(a.RevokedClients) > 0 {
		text += "clients that stay revoked: " + list(a.RevokedClients) + "\n"
	}
	if len(a.SuspendedClients) > 0 {
		text += "clients that are suspended: " + list(a.SuspendedClients) + "\n"
		v.Notes = append(v.Notes, "the suspended clients may have been revoked after the backup; "+
			"start distorch, and run `distorch token resume NAME...` for those that should have access")
	}
	if !a.Compared {
		v.Notes = append(v.Notes, "this directory may have lacked the cluster's latest state, so machines that were removed since may be back; "+
			"check the list, and use `distorch nodes remove NAME`")
	}
	return text
}

func newBackup(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "backup FILE",
		Short: "Save this machine's identity and the cluster's state to a file",
		Long: `Saves this machine's identity to FILE, or to standard output if FILE is "-". On a
coordinator's machine the backup also holds the certificate authority and a snapshot
of the embedded etcd, with the deployments, node names and clients. The cluster can
keep running. "distorch restore" reads the file.

The queue, history, batches, uploads and saved workflows of the ComfyUI API are
included, unless they are in an S3 bucket. Generated images need --results.

A coordinator's backup gives full control of the cluster, so keep it private. It does
not contain model files, LoRAs or calibrations.`,
		Example: `# Back up to one file.
distorch backup cluster.distorch

# Add a backup to a folder, and keep the newest 14.
distorch backup --last 14 /mnt/backups`,
		Args: cmdutil.Args(1, "FILE"),
	}
	format := cmdutil.AddOutputFlag(cmd)
	force := cmd.Flags().Bool("force", false, "overwrite FILE if it exists")
	last := cmd.Flags().Int("last", 0, "treat FILE as a folder, name the backup by its time, and keep only this `number` of backups")
	results := cmd.Flags().Bool("results", false, "include the images and videos that the ComfyUI API has generated")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		cfg, log, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		file, contents := args[0], backup.WithoutResults
		if *results {
			contents = backup.WithResults
		}
		if *last < 0 || *last > 0 && file == "-" {
			return cmdutil.UsageError(errors.New("--last needs a folder and the number of backups to keep, 1 or more"))
		}
		if *last == 0 && file != "-" && !*force && cmdutil.FileExists(file) {
			return cmdutil.UsageError(fmt.Errorf("%s already exists; choose another name, or overwrite it with --force", file))
		}
		dir, err := openJoinedDir(cfg)
		if err != nil {
			return err
		}
		if file == "-" {
			about, err := backup.WriteContents(cmd.Context(), dir, contents, env.Version, time.Now(), env.Stdout, log)
			return cmp.Or(err, checkComplete(about))
		}
		if *last > 0 {
			if file, err = nextBackupPath(file, time.Now()); err != nil {
				return err
			}
		}
		var about backup.About
		err = wholefile.Write(file, wholefile.Private, func(w io.Writer) (err error) {
			about, err = backup.WriteContents(cmd.Context(), dir, contents, env.Version, time.Now(), w, log)
			return err
		})
		if err == nil && *last > 0 && about.UnreadableBlobs == 0 { // an older backup may have the only copy
			err = pruneBackups(file, *last)
		}
		if err != nil {
			return err
		}
		v := backupView{File: file, Cluster: about.Cluster, Node: about.Node, Name: about.Node, NodeID: about.NodeID, Coordinator: about.Coordinator, State: about.State}
		v.Notes = backupNotes(about)
		err = writeBackup(env, *format, v, fmt.Sprintf("%s: cluster %s, %s\n", file, about.Cluster, describeBackup(about)))
		return cmp.Or(err, checkComplete(about))
	}
	return cmd
}

// checkComplete returns an error if a backup lacks unreadable files, so that a scheduled backup does not look successful.
func checkComplete(about backup.About) error {
	if about.UnreadableBlobs == 0 {
		return nil
	}
	return fmt.Errorf("the backup was written without %d unreadable files or folders of the ComfyUI API, which the log names; check the disk, and repair or delete them", about.UnreadableBlobs)
}

// backupNotes returns what the user must know about a new backup, above all the parts that it lacks.
func backupNotes(about backup.About) (notes []string) {
	switch {
	case !about.Coordinator:
		notes = append(notes, "this machine is only a node; to save the cluster's state, run the backup on the coordinator's machine")
	case !about.State:
		notes = append(notes, "the state is in an external etcd; save it with `etcdctl snapshot save`")
	}
	if about.BlobsInBucket {
		notes = append(notes, "the prompts, history and files of the ComfyUI API are in the S3 bucket, not in this file; back up the bucket too")
	}
	if about.OmittedResultBytes > 0 {
		notes = append(notes, fmt.Sprintf("%.1f MB of generated images and videos are left out; --results includes them", float64(about.OmittedResultBytes)/1e6))
	}
	if about.DamagedBlobs > 0 {
		notes = append(notes, fmt.Sprintf("damaged files of the ComfyUI API: %d; a restore does not repair them, so check the disk and keep an older backup", about.DamagedBlobs))
	}
	if about.Coordinator {
		notes = append(notes, "this file gives full control of the cluster; keep it where only you can read it")
	}
	return notes
}

// describeBackup lists the parts of a backup.
func describeBackup(b backup.About) string {
	var has []string
	if b.Coordinator {
		has = append(has, "certificate authority")
	}
	if b.State {
		has = append(has, "state")
	}
	if b.Blobs {
		has = append(has, "ComfyUI queue and history")
	}
	if b.Node != "" {
		has = append(has, "node "+output.Clean(b.Node))
	}
	return strings.Join(has, ", ")
}

func writeBackup(env *cmdutil.Env, format output.Format, v backupView, text string) error {
	if format != output.Table {
		return output.Write(env.Stdout, format, v)
	}
	_, err := fmt.Fprint(env.Stdout, text)
	for _, n := range v.Notes {
		fmt.Fprintf(env.Stderr, "distorch: %s\n", n)
	}
	return err
}

// openJoinedDir opens the configured data directory, which must belong to a cluster.
func openJoinedDir(cfg *config.Config) (identity.Dir, error) {
	if !cmdutil.FileExists(cfg.DataDir) {
		return identity.Dir{}, cmdutil.NotFoundError(fmt.Errorf("there is no data directory %s; pass the --data-dir that `distorch up` or `distorch agent` uses", cfg.DataDir))
	}
	dir, err := identity.OpenDir(cfg.DataDir)
	if err == nil {
		err = checkStateOwner(dir.Path())
	}
	if err != nil {
		return dir, err
	}
	if _, err := dir.Cluster(); errors.Is(err, identity.ErrNotJoined) {
		return dir, cmdutil.NotFoundError(fmt.Errorf("%s belongs to no cluster; pass the --data-dir that `distorch up` or `distorch agent` uses", dir.Path()))
	} else if err != nil {
		return dir, err
	}
	return dir, nil
}

func newRestore(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Restore this machine's identity and state from a backup",
		Long: `Restores a backup into the data directory, on the same machine or a new one. FILE may
be "-" for standard input. The previous contents are kept in a subfolder whose name
starts with before-restore. The command refuses while distorch uses the data
directory, or while any coordinator of that cluster responds, because two coordinators
would split the cluster.

Nodes reconnect by themselves if the coordinator has its old address. Earlier join
tokens become invalid, and machines that joined after the backup must join again.
Removed machines and revoked clients stay locked out if the data directory still has a
record of that. Nodes also report the removals that they know. Without a state from
after the backup, all client tokens are suspended until "distorch token resume". The
command lists the machines and clients that have access afterwards.`,
		Example: `# Restore a backup.
distorch restore cluster.distorch

# Replace the state of a different cluster on this machine.
distorch restore --force cluster.distorch`,
		Args: cmdutil.Args(1, "FILE"),
	}
	format := cmdutil.AddOutputFlag(cmd)
	force := cmd.Flags().Bool("force", false, "restore even if the data directory belongs to another cluster")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		cfg, log, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		if err := cfg.CheckState(); err != nil {
			return cmdutil.UsageError(err)
		}
		in := env.Stdin
		if args[0] != "-" {
			f, err := os.Open(args[0])
			if err != nil {
				return cmdutil.NotFoundError(err)
			}
			defer f.Close()
			in = f
		}
		dir, err := identity.OpenDir(cfg.DataDir)
		if err != nil {
			return err
		}
		locks, err := lockComponents(dir, componentCoordinator, componentAgent, componentEtcd)
		if err != nil {
			return err
		}
		defer func() { _ = unlock(locks) }() // the process ends here
		staged, err := backup.Stage(cmd.Context(), in, dir, log)
		if err != nil {
			return fmt.Errorf("restore %s: %w", args[0], err)
		}
		if err := checkRestorable(cmd.Context(), staged, dir, cfg, *force); err != nil {
			return errors.Join(err, staged.Discard())
		}
		kept, err := staged.Adopt(dir, time.Now())
		if err != nil {
			return fmt.Errorf("restore %s: %w; the previous state is in %s", args[0], err, kept)
		}
		v := backupView{Cluster: staged.Cluster, Node: staged.Node, Name: staged.Node, NodeID: staged.NodeID, Coordinator: staged.Coordinator, State: staged.State, Kept: kept}
		text := fmt.Sprintf("%s: cluster %s of %s, %s\n", dir.Path(), staged.Cluster, staged.Made.Format(time.RFC3339), describeBackup(staged.About))
		if staged.State {
			v.Deployments, v.Clients = &staged.Deployments, &staged.Clients
			text += fmt.Sprintf("%d deployments, %d clients\n", staged.Deployments, staged.Clients) + v.describeAccess(staged.Access)
		}
		if kept != "" {
			v.Notes = append(v.Notes, "the previous state is in "+kept)
		}
		return writeBackup(env, *format, v, text)
	}
	return cmd
}

// checkRestorable refuses a backup whose cluster is running. Without force, it also refuses to
// replace another cluster's state.
func checkRestorable(ctx context.Context, s *backup.Staged, dir identity.Dir, cfg *config.Config, force bool) error {
	if old, err := dir.Cluster(); err == nil && old.ID != s.Cluster && !force {
		return cmdutil.UsageError(fmt.Errorf("%s belongs to cluster %s, the backup to %s; use another --data-dir, or --force, which moves the old state to a subfolder", dir.Path(), old.ID, s.Cluster))
	}
	if !s.Coordinator {
		return nil
	}
	conn, err := client.Connect(ctx, client.Config{DataDir: s.Dir.Path(), Default: cfg.Client.Coordinator, Timeout: probeTimeout})
	if err != nil {
		return nil // no coordinator is running
	}
	return errors.Join(cmdutil.InfeasibleError(fmt.Errorf("the cluster is still running: its coordinator responds at %s; stop it first", conn.Address)), conn.Close())
}

// backupNameFormat names the files of `backup --last`. They sort by time.
const backupNameFormat = "backup-%s.distorch"

// nextBackupPath creates the folder of `backup --last` and returns the path for a backup made now.
func nextBackupPath(dir string, now time.Time) (string, error) {
	if info, err := os.Stat(dir); err == nil && !info.IsDir() {
		return "", cmdutil.UsageError(fmt.Errorf("%s is a file, but --last needs a folder", dir))
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	return filepath.Join(dir, fmt.Sprintf(backupNameFormat, now.UTC().Format("20060102T150405.000Z"))), nil
}

// pruneBackups deletes the oldest backups until last remain. It always keeps newest, even if the
// clock went backwards.
func pruneBackups(newest string, last int) (err error) {
	prefix, suffix, _ := strings.Cut(backupNameFormat, "%s")
	all := dirlist.Find(filepath.Dir(newest), prefix, suffix)
	all = slices.DeleteFunc(all, func(path string) bool { return path == newest })
	for _, old := range all[:max(0, len(all)+1-last)] {
		err = errors.Join(err, os.Remove(old))
	}
	return err
}
