// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func encodeFrame(text string, payload []byte) []byte {
	h := header{jsonBytes: uint64(len(text)), payloadBytes: uint64(len(payload))}
	return slices.Concat(h.encode(), []byte(text), payload)
}

func encodeControlText(text string) []byte {
	return append(header{jsonBytes: uint64(len(text)), isControl: true}.encode(), text...)
}

func TestLimits(t *testing.T) {
	for h, isValid := range map[header]bool{
		{jsonBytes: 16 << 20, payloadBytes: 2 << 30}:     true,
		{jsonBytes: 16<<20 + 1}:                          false,
		{payloadBytes: 2<<30 + 1}:                        false,
		{jsonBytes: 1, payloadBytes: 1<<64 - 1}:          false,
		{jsonBytes: 64 << 10, isControl: true}:           true,
		{jsonBytes: 64<<10 + 1, isControl: true}:         false,
		{jsonBytes: 2, payloadBytes: 1, isControl: true}: false,
	} {
		got, err := readHeader(bytes.NewReader(h.encode()))
		if got != h || errors.Is(err, errProtocol) == isValid {
			t.Errorf("%+v is read as %+v, %v", h, got, err)
		}
	}
}

func TestClientThatStallsInAFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		input, client := io.Pipe()
		go (&relay{toChild: io.Discard}).copyFromClient(input, func() { input.CloseWithError(errStalled) })
		frame := encodeFrame("{}", []byte("payload"))
		for _, part := range [][]byte{frame, frame[:20]} {
			time.Sleep(time.Hour)
			if _, err := client.Write(part); err != nil {
				t.Fatalf("a pause between frames has ended the stream: %v", err)
			}
		}
		time.Sleep(stallTimeout + time.Second)
		if _, err := client.Write(frame[20:]); !errors.Is(err, errStalled) {
			t.Errorf("the rest of a stalled frame is written with %v", err)
		}
	})
}

// FuzzFrames checks that only valid frames leave the relay, and that no control frame crosses it.
func FuzzFrames(f *testing.F) {
	f.Add(slices.Concat(encodeFrame(`{"type":"job"}`, []byte("data")), encodeControlText(`{"type":"find"}`)))
	f.Fuzz(func(t *testing.T, input []byte) {
		var toChild, toClient bytes.Buffer
		(&relay{toChild: &toChild}).copyFromClient(bytes.NewReader(input), func() {})
		if !bytes.HasPrefix(input, toChild.Bytes()) {
			t.Errorf("the child gets %q", toChild.Bytes())
		}
		copyFromChild(&toClient, bytes.NewReader(input), func(message childControl) error {
			if message.GPUBytes < 0 {
				t.Errorf("%+v is accepted", message)
			}
			return nil
		})
		for _, output := range []*bytes.Buffer{&toChild, &toClient} {
			for output.Len() > 0 {
				h, err := readHeader(output)
				if err != nil || h.isControl {
					t.Fatalf("%+v is passed on: %v", h, err)
				}
				io.CopyN(io.Discard, output, int64(h.jsonBytes+h.payloadBytes))
			}
		}
	})
}
