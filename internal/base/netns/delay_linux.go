// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package netns

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

const (
	tapDevice     = "/dev/net/tun"
	maxFrameBytes = 2048
	// maxFramesInFlight is enough for 1 Gbit/s with a delay of 50 ms.
	maxFramesInFlight = 4096
)

// delayLine is a cable between two TAP devices that delivers each frame late. Many kernels lack netem, which would do
// the same.
type delayLine struct {
	ends     []*os.File
	carrying sync.WaitGroup
}

// lineEnd names a TAP device and its namespace.
type lineEnd struct {
	ns   netns.NsHandle
	name string
}

// connect creates both devices. The caller calls close, also after an error.
func (l *delayLine) connect(a, b lineEnd, delay time.Duration) error {
	for _, end := range []lineEnd{a, b} {
		if err := inThread(func() error { return l.addTAP(end) }); err != nil {
			return unsupported("add a TAP device", err)
		}
	}
	l.carry(l.ends[0], l.ends[1], delay)
	l.carry(l.ends[1], l.ends[0], delay)
	return nil
}

// addTAP moves its thread into the device's namespace.
func (l *delayLine) addTAP(end lineEnd) error {
	request, err := unix.NewIfreq(end.name)
	if err := errors.Join(err, netns.Set(end.ns)); err != nil {
		return err
	}
	fd, err := unix.Open(tapDevice, unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("open %s: %w", tapDevice, err)
	}
	request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		return errors.Join(err, unix.Close(fd))
	}
	l.ends = append(l.ends, os.NewFile(uintptr(fd), end.name))
	return nil
}

// carry copies frames in one direction until the line is closed.
func (l *delayLine) carry(from io.Reader, to io.Writer, delay time.Duration) {
	type frame struct {
		data []byte
		due  time.Time
	}
	frames := make(chan frame, maxFramesInFlight)
	l.carrying.Go(func() {
		defer close(frames)
		buffer := make([]byte, maxFrameBytes)
		for {
			n, err := from.Read(buffer)
			if err != nil {
				return
			}
			frames <- frame{slices.Clone(buffer[:n]), time.Now().Add(delay)}
		}
	})
	l.carrying.Go(func() {
		for f := range frames {
			time.Sleep(time.Until(f.due))
			_, _ = to.Write(f.data) // A link that is down loses the frame.
		}
	})
}

// close removes both devices. It may be called twice.
func (l *delayLine) close() (err error) {
	for _, end := range l.ends {
		err = errors.Join(err, end.Close())
	}
	l.carrying.Wait()
	l.ends = nil
	return err
}
