// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"syscall"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// fault is one event in a household. inject returns when its cause is gone.
type fault struct {
	name   string
	inject func(*household, context.Context, *rand.Rand) error
}

func listFaults() []fault {
	return []fault{
		{"restart", (*household).restartCoordinator},
		{"wifi", (*household).loseWiFi},
		{"addresses", (*household).changeAddresses},
		{"sleep", (*household).sleep},
		{"game", (*household).playGame},
		{"pause", (*household).pause},
	}
}

// awaitOutageEnd waits for 3 to 35 s, which is on either side of a lease and of the client's retries.
func awaitOutageEnd(ctx context.Context, random *rand.Rand) {
	backoff.Sleep(ctx, time.Duration(3+random.IntN(33))*time.Second)
}

func (h *household) choosePC(random *rand.Rand) *pc {
	p := []*pc{h.den, h.attic}[random.IntN(2)]
	fmt.Println("  on", p.name)
	return p
}

// restartCoordinator stops or kills den's process, and starts it without its flags.
func (h *household) restartCoordinator(ctx context.Context, random *rand.Rand) error {
	if err := []func() error{h.den.process.Stop, h.den.process.Kill}[random.IntN(2)](); err != nil {
		return err
	}
	awaitOutageEnd(ctx, random)
	return h.den.start(ctx)
}

// loseWiFi takes a PC's link and address away. den must finish prompts meanwhile.
func (h *household) loseWiFi(ctx context.Context, random *rand.Rand) error {
	p := h.choosePC(random)
	if err := p.host.SetOnline(false); err != nil {
		return err
	}
	awaitOutageEnd(ctx, random)
	return errors.Join(h.comfy.awaitPrompts(ctx, 3), p.host.SetOnline(true))
}

// changeAddresses moves both PCs to new addresses or swaps theirs, while they are on or off.
func (h *household) changeAddresses(ctx context.Context, random *rand.Rand) error {
	isSwap, isOff := random.IntN(2) == 0, random.IntN(3) == 0
	fmt.Printf("  swapped: %v, while off: %v\n", isSwap, isOff)
	den, attic := h.attic.host.Addr(), h.den.host.Addr()
	if !isSwap {
		h.leases++
		subnet := den.As4()
		den = netip.AddrFrom4([4]byte{subnet[0], subnet[1], h.leases, 1})
		attic = den.Next()
	}
	if isOff {
		if err := errors.Join(h.den.process.Kill(), h.attic.process.Kill()); err != nil {
			return err
		}
	}
	if err := errors.Join(h.den.host.Move(den), h.attic.host.Move(attic)); err != nil {
		return err
	}
	begin, figure := time.Now(), "together after an address change (target 30 s)"
	if isOff {
		figure = "together after a start with new addresses (target 30 s)"
		started := make(chan error)
		go func() { started <- h.attic.start(ctx) }()
		if err := errors.Join(h.den.start(ctx), <-started); err != nil {
			return err
		}
	}
	if err := h.awaitTogether(ctx); err != nil {
		return err
	}
	h.figures.add(figure, time.Since(begin))
	return nil
}

// sleep suspends all processes of a PC, and unplugs it. Their clocks advance, as on Windows.
func (h *household) sleep(ctx context.Context, random *rand.Rand) error {
	p := h.choosePC(random)
	pids := listProcessTree(p.process.PID())
	if p == h.den {
		pids = append(pids, listProcessTree(h.comfy.process.PID())...)
	}
	signalAll := func(s syscall.Signal) {
		for _, pid := range pids {
			_ = syscall.Kill(pid, s) // a short-lived child may have ended
		}
	}
	signalAll(syscall.SIGSTOP)
	err := p.host.SetLink(false)
	awaitOutageEnd(ctx, random)
	signalAll(syscall.SIGCONT)
	return errors.Join(err, p.host.SetLink(true))
}

// playGame runs a game on attic until distorch has left its GPU.
func (h *household) playGame(ctx context.Context, _ *rand.Rand) error {
	if err := h.attic.setGPU(ctx, "busy_percent=99", "power_percent=90", "held_mib=7000"); err != nil {
		return err
	}
	begin := time.Now()
	if err := h.awaitFreeGPU(ctx); err != nil {
		return err
	}
	h.figures.add("GPU free after a game starts", time.Since(begin))
	return errors.Join(h.checkAtticIdles(ctx), h.attic.setGPU(ctx, "busy_percent=0", "power_percent=10", "held_mib=0"))
}

// pause pauses attic, and sometimes den too.
func (h *household) pause(ctx context.Context, random *rand.Rand) error {
	begin := time.Now()
	if _, err := h.attic.run(ctx, h.binary, "pause"); err != nil {
		return err
	}
	if err := h.awaitFreeGPU(ctx); err != nil {
		return err
	}
	h.figures.add("GPU free after pause (target 5 s)", time.Since(begin))
	if random.IntN(2) == 0 {
		fmt.Println("  on both PCs")
		if _, err := h.den.run(ctx, h.binary, "pause"); err != nil {
			return err
		}
		awaitOutageEnd(ctx, random)
		if _, err := h.den.run(ctx, h.binary, "resume"); err != nil {
			return err
		}
	}
	if err := h.checkAtticIdles(ctx); err != nil {
		return err
	}
	_, err := h.attic.run(ctx, h.binary, "resume")
	return err
}

func (h *household) awaitFreeGPU(ctx context.Context) error {
	return await(ctx, "attic's GPU to be free", time.Second/10, h.checkFreeGPU)
}

func (h *household) checkFreeGPU() error {
	used, err := h.attic.readGPUBytes()
	if err == nil && used > h.emptyBytes {
		return fmt.Errorf("attic's GPU holds %d bytes, and held %d without a model", used, h.emptyBytes)
	}
	return err
}

// checkAtticIdles checks that the queue advances, and that attic's GPU is still free after each prompt.
func (h *household) checkAtticIdles(ctx context.Context) error {
	for range maxSampledAhead {
		if err := errors.Join(h.comfy.awaitPrompts(ctx, 1), h.checkFreeGPU()); err != nil {
			return err
		}
	}
	return nil
}
