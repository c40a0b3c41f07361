// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

// A frame is two little-endian uint64 lengths, a JSON object and a payload. controlBit in the first length marks a
// control frame, which is from or for the agent.
const (
	headerBytes = 16
	controlBit  = 1 << 63

	maxJSONBytes    = 16 << 20
	maxPayloadBytes = 2 << 30
	maxControlBytes = 64 << 10

	// copyBytes is the size of the buffer through which the frames of one direction pass.
	copyBytes = 256 << 10
)

// errProtocol is the cause of every error about the content of a stream.
var errProtocol = errors.New("invalid frame")

type header struct {
	jsonBytes    uint64
	payloadBytes uint64
	isControl    bool
}

// readHeader reads and checks the lengths of the next frame. It returns io.EOF between two frames.
func readHeader(r io.Reader) (header, error) {
	var raw [headerBytes]byte
	if _, err := io.ReadFull(r, raw[:]); err != nil {
		return header{}, err
	}
	first := binary.LittleEndian.Uint64(raw[:])
	h := header{
		jsonBytes:    first &^ controlBit,
		payloadBytes: binary.LittleEndian.Uint64(raw[8:]),
		isControl:    first&controlBit != 0,
	}
	return h, h.check()
}

func (h header) check() error {
	switch {
	case h.isControl && (h.jsonBytes > maxControlBytes || h.payloadBytes > 0):
		return fmt.Errorf("%w: a control frame has %d bytes of JSON and a payload of %d; the limits are %d and 0",
			errProtocol, h.jsonBytes, h.payloadBytes, maxControlBytes)
	case h.jsonBytes > maxJSONBytes || h.payloadBytes > maxPayloadBytes:
		return fmt.Errorf("%w: it has %d bytes of JSON and a payload of %d; the limits are %d and %d",
			errProtocol, h.jsonBytes, h.payloadBytes, maxJSONBytes, uint64(maxPayloadBytes))
	}
	return nil
}

func (h header) encode() []byte {
	first := h.jsonBytes
	if h.isControl {
		first |= controlBit
	}
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, first), h.payloadBytes)
}

// copyFrame writes a header, and streams the rest of its frame from src through buffer.
func copyFrame(dst io.Writer, h header, src io.Reader, buffer []byte) error {
	if _, err := dst.Write(h.encode()); err != nil {
		return err
	}
	size := int64(h.jsonBytes + h.payloadBytes)
	copied, err := io.CopyBuffer(dst, io.LimitReader(src, size), buffer)
	if err == nil && copied < size {
		return io.ErrUnexpectedEOF
	}
	return err
}

// childControl is a control frame from a child.
type childControl struct {
	Type      string   `json:"type"`       // find or usage
	Digests   []string `json:"digests"`    // of find
	IsWorking bool     `json:"is_working"` // of usage
	GPUBytes  int64    `json:"gpu_bytes"`  // of usage
}

// readControl reads the rest of a child's control frame.
func readControl(h header, r io.Reader) (childControl, error) {
	text := make([]byte, h.jsonBytes)
	if _, err := io.ReadFull(r, text); err != nil {
		return childControl{}, err
	}
	var message childControl
	if err := json.Unmarshal(text, &message); err != nil {
		return childControl{}, fmt.Errorf("%w: a control frame cannot be read: %w", errProtocol, err)
	}
	if message.Type != "find" && message.Type != "usage" || message.GPUBytes < 0 {
		return childControl{}, fmt.Errorf("%w: the control frame %.100q is not known", errProtocol, text)
	}
	return message, nil
}

// encodeControl returns the control frame of a message.
func encodeControl(message map[string]any) ([]byte, error) {
	text, err := json.Marshal(message)
	if err != nil {
		return nil, err
	}
	h := header{jsonBytes: uint64(len(text)), isControl: true}
	return append(h.encode(), text...), h.check()
}
