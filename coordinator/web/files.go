// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"
	"strconv"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// fileCatalogue is the part of Control that knows the files of all families.
type fileCatalogue interface {
	rangeReader

	Files(folder string) ([]coordinator.File, error)
	FindFile(ctx context.Context, folder, name string) (coordinator.File, error)
	FileByID(ctx context.Context, id string) (coordinator.File, error)
	FileHeader(ctx context.Context, id string) (*pb.FileHeaderResponse, error)
	FileTensor(ctx context.Context, id, name string) ([]byte, error)
}

// maxTensorBytes is the size of the largest tensor that agents return.
const maxTensorBytes = 32 << 20

type fileView struct {
	ID      string   `json:"id"`
	Name    string   `json:"name"`
	Folder  string   `json:"folder"`
	Bytes   uint64   `json:"bytes"`
	Holders []string `json:"holders"`
}

type fileHeaderView struct {
	ID           string            `json:"id"`
	Name         string            `json:"name"`
	Architecture string            `json:"architecture"`
	Format       string            `json:"format"`
	Metadata     map[string]string `json:"metadata"`
	Tensors      []fileTensorView  `json:"tensors"`
}

type fileTensorView struct {
	tensorView
	Data []byte `json:"data,omitempty"`
}

// withFiles adapts a handler that needs the file catalogue.
func (s *Server) withFiles(serve func(http.ResponseWriter, *http.Request, Client, fileCatalogue) error) func(http.ResponseWriter, *http.Request, Client) error {
	return func(w http.ResponseWriter, r *http.Request, c Client) error {
		return serve(w, r, c, s.cfg.Control)
	}
}

func (s *Server) listFiles(w http.ResponseWriter, r *http.Request, _ Client, files fileCatalogue) error {
	all, err := files.Files(r.URL.Query().Get("folder"))
	if err != nil {
		return err
	}
	views := []fileView{}
	for _, f := range all {
		views = append(views, fileView{f.ID, f.Name, f.Folder, f.Bytes, append([]string{}, f.Holders...)})
	}
	writeJSON(w, http.StatusOK, map[string]any{"files": views})
	return nil
}

// requestedFile returns the file that a request's query names by id, or by folder and name.
func requestedFile(r *http.Request, files fileCatalogue) (coordinator.File, error) {
	switch q := r.URL.Query(); {
	case q.Get("id") != "":
		return files.FileByID(r.Context(), q.Get("id"))
	case q.Get("folder") != "" && q.Get("name") != "":
		return files.FindFile(r.Context(), q.Get("folder"), q.Get("name"))
	}
	return coordinator.File{}, fail(CodeBadRequest, "the query needs either id, or folder and name; GET /v1/files lists them")
}

func (s *Server) fileHeader(w http.ResponseWriter, r *http.Request, _ Client, files fileCatalogue) error {
	f, err := requestedFile(r, files)
	if err != nil {
		return err
	}
	h, err := files.FileHeader(r.Context(), f.ID)
	if err != nil {
		return err
	}
	v := fileHeaderView{f.ID, f.Name, f.Architecture, h.GetFormat(), h.GetMetadata(), []fileTensorView{}}
	if v.Metadata == nil {
		v.Metadata = map[string]string{}
	}
	for _, t := range h.GetTensors() {
		v.Tensors = append(v.Tensors, fileTensorView{tensorView{t.GetName(), append([]int64{}, t.GetShape()...), t.GetDtype()}, t.GetData()})
	}
	writeJSON(w, http.StatusOK, v)
	return nil
}

func (s *Server) fileTensor(w http.ResponseWriter, r *http.Request, c Client, files fileCatalogue) error {
	if err := c.requireScope(coordinator.ScopeRecord); err != nil { // it reveals weights, as a recorded graph can
		return err
	}
	id, name := r.URL.Query().Get("id"), r.URL.Query().Get("name")
	if id == "" || name == "" {
		return fail(CodeBadRequest, "the query needs the id of a file and the name of a tensor; GET /v1/files/header returns both")
	}
	release, err := s.memory.take(c.Name, min(maxTensorBytes, s.limits.ForwardBytes))
	if err != nil {
		return err
	}
	defer release()
	data, err := readTensor(r, files, id, name)
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Content-Length", strconv.Itoa(len(data)))
	_, _ = w.Write(data) // An error means that the client has gone.
	return nil
}
