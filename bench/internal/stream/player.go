// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"
)

// playWithin bounds one stream of the benchmark.
const playWithin = 5 * time.Minute

// player reads the video of `distorch stream`.
type player struct {
	name       string
	video      *bufio.Reader
	frameBytes int
}

// streamStatus is a part of the output of `distorch stream list`.
type streamStatus struct {
	Name        string  `json:"name"`
	ForecastFPS float64 `json:"forecast_fps"`
	FirstFrame  float64 `json:"first_frame_seconds"`
	Recoveries  int     `json:"recoveries"`
	Machines    []struct {
		Node  string   `json:"name"`
		Roles []string `json:"roles"`
	} `json:"machines"`
}

// play starts an endless stream, calls watch when its first chunk has arrived, and stops it. It returns the
// status before the stop.
func (b *streamBench) play(ctx context.Context, args []string, watch func(*player) error) (_ streamStatus, err error) {
	ctx, cancel := context.WithTimeout(ctx, playWithin)
	defer cancel()
	b.serial++
	p, log := &player{name: fmt.Sprint("bench-", b.serial)}, &bytes.Buffer{}
	cmd := b.c.Prepare(ctx, append([]string{"stream", "--name", p.name, "--out", "-"}, args...)...)
	cmd.Stderr = log
	out, err := cmd.StdoutPipe()
	if err != nil {
		return streamStatus{}, err
	}
	if err := b.c.Network.Hosts()[0].Start(cmd); err != nil {
		return streamStatus{}, err
	}
	defer func() { // The command stops its stream when the pipe is closed.
		if err = errors.Join(err, out.Close(), cmd.Wait()); err != nil {
			err = fmt.Errorf("distorch stream: %w\n%s", err, log)
		}
	}()
	if err := p.readFirstFrame(out); err != nil {
		return streamStatus{}, err
	}
	if err := watch(p); err != nil {
		return streamStatus{}, err
	}
	return b.status(ctx, p)
}

func (b *streamBench) status(ctx context.Context, p *player) (streamStatus, error) {
	var all []streamStatus
	if err := b.c.Query(ctx, &all, "stream", "list"); err != nil {
		return streamStatus{}, err
	}
	if i := slices.IndexFunc(all, func(s streamStatus) bool { return s.Name == p.name }); i >= 0 {
		return all[i], nil
	}
	return streamStatus{}, fmt.Errorf("stream %s is not listed", p.name)
}

// readFirstFrame reads the Y4M header and the first chunk, which has one frame.
func (p *player) readFirstFrame(r io.Reader) error {
	p.video = bufio.NewReader(r)
	header, err := p.video.ReadString('\n')
	if err != nil {
		return err
	}
	var width, height int
	if _, err := fmt.Sscanf(header, "YUV4MPEG2 W%d H%d", &width, &height); err != nil {
		return fmt.Errorf("header %q: %w", header, err)
	}
	p.frameBytes = len("FRAME\n") + width*height*3/2
	_, err = p.video.Discard(p.frameBytes)
	return err
}

// readChunks waits for n chunks, and returns the mean time per chunk.
func (p *player) readChunks(n int) (time.Duration, error) {
	began := time.Now()
	_, err := p.video.Discard(n * chunkFrames * p.frameBytes)
	return time.Since(began) / time.Duration(n), err
}

// timeChunks waits until the cache is full, and returns the mean time of the next n chunks.
func (p *player) timeChunks(n int) (time.Duration, error) {
	if _, err := p.readChunks(streamSink + streamWindow); err != nil {
		return 0, err
	}
	return p.readChunks(n)
}
