// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"time"
)

// stallTimeout ends a stream whose client sends nothing in the middle of a frame.
const stallTimeout = 2 * time.Minute

var (
	errStalled = errors.New("the client has stopped sending in the middle of a frame")
	// errNotReading means that a write to the child has failed. The child is then ending by itself.
	errNotReading = errors.New("the guest child has closed its input")
	// errCutOff means that the client has received only a part of a frame, so no other frame can follow.
	errCutOff = errors.New("a frame to the client is incomplete")
)

// relay passes frames between a client and a child. One goroutine may run each direction.
type relay struct {
	mu      sync.Mutex // held while a frame is written to toChild
	toChild io.Writer
}

// Write writes to the child. The caller holds r.mu.
func (r *relay) Write(data []byte) (int, error) {
	n, err := r.toChild.Write(data)
	if err != nil {
		return n, errNotReading
	}
	return n, nil
}

// sendControl writes a control frame to the child.
func (r *relay) sendControl(message map[string]any) error {
	frame, err := encodeControl(message)
	if err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	_, err = r.Write(frame)
	return err
}

// copyFromClient passes the client's frames to the child until an error. It never parses their JSON. onStall must make
// the client's Read return.
func (r *relay) copyFromClient(client io.Reader, onStall func()) error {
	buffer := make([]byte, copyBytes)
	for {
		h, err := readHeader(client)
		if err != nil {
			return err
		}
		if h.isControl {
			return fmt.Errorf("%w: a client may not send control frames", errProtocol)
		}
		r.mu.Lock()
		err = copyFrame(r, h, stallReader{client, onStall}, buffer)
		r.mu.Unlock()
		if err != nil {
			return err
		}
	}
}

// copyFromChild passes the child's frames to the client, and its control frames to onControl, until an error.
func copyFromChild(client io.Writer, child io.Reader, onControl func(childControl) error) error {
	buffer := make([]byte, copyBytes)
	for {
		h, err := readHeader(child)
		if err != nil {
			return err
		}
		if !h.isControl {
			if err := copyFrame(client, h, child, buffer); err != nil {
				return fmt.Errorf("%w: %w", errCutOff, err)
			}
			continue
		}
		message, err := readControl(h, child)
		if err == nil {
			err = onControl(message)
		}
		if err != nil && !errors.Is(err, errNotReading) { // An ending child may have written further frames.
			return err
		}
	}
}

// stallReader calls onStall when one Read takes stallTimeout.
type stallReader struct {
	source  io.Reader
	onStall func()
}

func (s stallReader) Read(data []byte) (int, error) {
	defer time.AfterFunc(stallTimeout, s.onStall).Stop()
	return s.source.Read(data)
}
