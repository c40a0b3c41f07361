// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

// Command kube tests the Helm chart on a real Kubernetes control plane: etcd, API
// server, controller manager and scheduler on loopback, with nodes that kwok plays.
// It runs no pods there; as root it also starts two real kubelets in network
// namespaces, which do.
//
// `kube` runs the suite; `kube up` starts the control plane for use by hand.
//
// Nothing imports it. It knows distorch by its chart, its image and its commands, as
// a user does.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"syscall"

	"github.com/distorch/distorch/internal/base/netns"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:])
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "kube:", err)
		os.Exit(1)
	}
}

// options are what the command line says.
type options struct {
	programs programs
	chart    string
	image    string // OCI archive
	before   string // folder with image and chart of an earlier version
	dir      string // for logs and state; empty: a new one that goes away
	on       string // the folder of one that runs already
	nodes    int    // that kwok plays
	kubelets int    // real ones
}

func run(ctx context.Context, args []string) error {
	var o options
	flags := flag.NewFlagSet("kube", flag.ContinueOnError)
	flags.Usage = func() {
		fmt.Fprint(flags.Output(), "usage: kube [flags]      run the suite\n       kube up [flags]   start a control plane and wait for Ctrl-C\n")
		flags.PrintDefaults()
	}
	path := flags.String("programs", ".cache/kube/bin:.cache/kube/lib/cni:.cache/bin", "`folders` with kube-apiserver, helm, kwok and the others")
	flags.StringVar(&o.chart, "chart", filepath.FromSlash("charts/distorch"), "`folder` of the chart")
	flags.StringVar(&o.image, "image", filepath.FromSlash("dist/distorch-image.tar"), "OCI `archive` that make image wrote, for kubelets")
	flags.StringVar(&o.before, "before", "", "`folder` with distorch-image.tar and distorch-chart.tgz of an earlier version, to upgrade from")
	flags.StringVar(&o.dir, "dir", "", "new `folder` for logs and state that stays; without it they go away")
	flags.IntVar(&o.nodes, "nodes", 64, "`number` of nodes that kwok plays")
	flags.IntVar(&o.kubelets, "kubelets", 0, "`number` of real kubelets, up to 9, with up (root)")
	flags.StringVar(&o.on, "on", "", "run the tests on what kube up -dir `folder` started")
	only := flags.String("run", "", "regular `expression`: run only tests whose names match")
	up := len(args) > 0 && args[0] == "up"
	if len(args) == 1 && args[0] == "pause" {
		<-ctx.Done()
		return nil
	}
	if len(args) == 3 && args[0] == "files" {
		return serveFiles(ctx, args[1], args[2])
	}
	if up {
		args = args[1:]
	}
	if err := flags.Parse(args); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			return nil
		}
		return err
	}
	if flags.NArg() > 0 {
		return fmt.Errorf("unknown argument %q; -h lists the flags", flags.Arg(0))
	}
	var err error
	if o.programs, err = find(*path); err != nil {
		return err
	}
	if up {
		return byHand(ctx, o)
	}
	which, err := regexp.Compile(*only)
	if err != nil {
		return fmt.Errorf("-run: %w", err)
	}
	return suite(ctx, o, which)
}

// byHand starts a control plane and says how to use it.
func byHand(ctx context.Context, o options) (err error) {
	c, err := start(ctx, o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	fmt.Printf("Kubernetes is up. In another shell:\n\n  . %s\n  kubectl get nodes\n\nCtrl-C ends it.\n", filepath.Join(c.dir, "env"))
	<-ctx.Done()
	return nil
}

// hosts is the network that real kubelets need: one host for the control plane, one
// for each of them. Without kubelets all is on loopback, and there is none.
func hosts(kubelets int) (*netns.Network, error) {
	if kubelets == 0 {
		return nil, nil
	}
	return netns.New(netns.Options{Hosts: 1 + kubelets})
}
