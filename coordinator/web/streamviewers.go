// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"fmt"
	"io"
	"net/http"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/streams"
)

const mjpegBoundary = "distorch-frame"

// acceptBasic turns the password of basic authentication into a bearer token, for players that cannot
// send headers. Those send the password only after a challenge.
func acceptBasic(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("WWW-Authenticate", `Basic realm="distorch"`)
	if _, secret, ok := r.BasicAuth(); ok {
		r.Header.Set("Authorization", "Bearer "+secret)
	}
}

// streamEvents sends numbered frames and the status as server-sent events. Unlike a browser's
// WebSocket, this request can carry the token in a header.
func (s *Server) streamEvents(w http.ResponseWriter, r *http.Request, c Client) error {
	return s.serveViewer(w, r, c, "text/event-stream", func(e streams.Event) bool {
		if e.Status != nil {
			return sendEvent(w, "status", streams.NewView(e.Status))
		}
		image, err := e.Frame.JPEG()
		return err == nil && sendEvent(w, "frame", map[string]any{"index": e.Frame.Raw.Index, "jpeg": image})
	})
}

// streamMJPEG sends each frame as a part of a multipart response.
func (s *Server) streamMJPEG(w http.ResponseWriter, r *http.Request, c Client) error {
	return s.serveViewer(w, r, c, "multipart/x-mixed-replace;boundary="+mjpegBoundary, func(e streams.Event) bool {
		return writeMJPEG(w, e) == nil && http.NewResponseController(w).Flush() == nil
	})
}

func writeMJPEG(w io.Writer, e streams.Event) error {
	if streams.HasEnded(e.Status) {
		_, err := fmt.Fprintf(w, "--%s--\r\n", mjpegBoundary)
		return err
	}
	if e.Frame == nil {
		_, err := w.Write(nil) // renews the write deadline
		return err
	}
	image, err := e.Frame.JPEG()
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(w, "--%s\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\nDistorch-Frame: %d\r\n\r\n%s\r\n", mjpegBoundary, len(image), e.Frame.Raw.Index, image)
	return err
}

// serveViewer passes a stream's events to send, until it returns false, the stream ends, or the token
// stops working.
func (s *Server) serveViewer(w http.ResponseWriter, r *http.Request, c Client, contentType string, send func(streams.Event) bool) error {
	viewer, err := s.streams.Watch(r.Context(), c.streamOwner(coordinator.ScopeWatch), r.PathValue("name"), false)
	if err != nil {
		return err
	}
	defer viewer.Close()
	w.Header().Set("Content-Type", contentType)
	w.Header().Set("X-Accel-Buffering", "no") // nginx would otherwise hold frames back
	for isOpen := r.Method != http.MethodHead; isOpen; {
		event, err := viewer.Next(r.Context())
		if event.Status != nil {
			_, err = s.authenticate(r, "")
		}
		isOpen = err == nil && send(event)
	}
	return nil
}
