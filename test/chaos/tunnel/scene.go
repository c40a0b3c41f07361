// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"fmt"
	"regexp"
	"strings"

	"github.com/distorch/distorch/test/support/cluster"
)

const (
	// login succeeds if sshd answers, and sees the address of the home's router.
	login   = `ssh -p 40022 root@203.0.113.7 'echo $SSH_CLIENT' | grep '^198.51.100.1 '`
	isReady = `distorch nodes | grep -E '^%s +[^ ]+ +ready'`
	// compare makes the guide's image again with other pins.
	compare = `distorch deploy split --model distorch_demo --workload 32x32,tokens=5 %s --wait
rm -f split.png
distorch run split --prompt "large red circle on blue" --steps 4 --out split.png
distorch undeploy split
cmp red.png split.png`
)

var nodeName = regexp.MustCompile(`--name (\w+)`)

// scene is one of the guide's two homes.
type scene struct {
	*world
	heading string
	before  []step   // what the guide takes for granted
	splits  []string // pins that use every link through the tunnel in both directions

	tunnel     *cluster.Process
	openTunnel step
}

func scenes() []*scene {
	return []*scene{
		{heading: "With one PC at home", splits: []string{"--pin den=3 --pin rented=3", "--pin rented=3 --pin den=3"}},
		{
			heading: "With two PCs at home",
			before: []step{
				{"den", "distorch up --name den --address 192.168.1.10", true},
				{"den", "distorch token create --out ../attic/token.txt", false},
				{"attic", "distorch agent --name attic --join-file token.txt", true},
			},
			splits: []string{"--pin den=2 --pin rented=2 --pin attic=2", "--pin attic=2 --pin rented=2 --pin den=2"},
		},
	}
}

func (s *scene) play(ctx context.Context) error {
	isGone := "distorch nodes && ! " + fmt.Sprintf(isReady, "rented")
	for _, action := range []func() error{
		func() error { return s.runSteps(ctx, s.before...) },
		func() error { return s.runSection(ctx, s.heading) },
		func() error { return s.runSection(ctx, "Use it") },
		func() error { return s.compareImages(ctx, append(s.splits, "--pin den=6")...) },
		func() error { return s.tunnel.Process.Stop(stopTimeout) },
		func() error { return s.await(ctx, "den", isGone) },
		func() error { return s.runSteps(ctx, s.openTunnel) },
		func() error { return s.await(ctx, "den", fmt.Sprintf(isReady, "rented")) },
		func() error { return s.compareImages(ctx, s.splits...) },
		func() error { return s.runSection(ctx, "Give the machine back") },
	} {
		if err := action(); err != nil {
			return err
		}
	}
	return nil
}

func (s *scene) compareImages(ctx context.Context, splits ...string) error {
	for _, pins := range splits {
		if err := s.run(ctx, "den", fmt.Sprintf(compare, pins)); err != nil {
			return err
		}
	}
	return nil
}

func (s *scene) runSection(ctx context.Context, heading string) error {
	steps, err := readSection(heading)
	if err != nil {
		return err
	}
	return s.runSteps(ctx, steps...)
}

func (s *scene) runSteps(ctx context.Context, steps ...step) error {
	for _, st := range steps {
		if err := s.runStep(ctx, st); err != nil {
			return err
		}
	}
	return nil
}

// runStep runs a step, and waits for its effect as a user would.
func (s *scene) runStep(ctx context.Context, st step) error {
	if !st.keepsRunning {
		if err := s.run(ctx, st.host, st.script); err != nil || st.host != "rented" {
			return err
		}
		return s.await(ctx, "den", login) // sshd may be reloading.
	}
	p, err := s.start(ctx, st.host, st.script)
	if err != nil {
		return err
	}
	if strings.HasPrefix(st.script, "ssh ") {
		s.tunnel, s.openTunnel = p, st
		return s.await(ctx, "rented", "ss -Hltn | grep :7802")
	}
	name := nodeName.FindStringSubmatch(st.script)
	if name == nil {
		return fmt.Errorf("%s: the test cannot wait for this command; add --name", st.script)
	}
	return s.await(ctx, "den", fmt.Sprintf(isReady, name[1]))
}
