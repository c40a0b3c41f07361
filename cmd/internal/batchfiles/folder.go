// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// Names of the files that describe the results.
const (
	TableName  = "results.csv"
	SheetName  = "index.html"
	jsonName   = "results.json"
	markerName = ".distorch-batch"
)

const fileMode = 0o644

// ownName matches the names that a Folder writes.
var ownName = regexp.MustCompile(`^([0-9]{4,6}(-[0-9]+)?\.[a-z0-9]+|index(-[0-9]+)?\.html|results\.(csv|json))$`)

// mediaKinds has the extensions that a downloaded file may keep, and the HTML element that shows each.
// Programs and web pages are not among them.
var mediaKinds = map[string]string{
	".png": "img", ".jpg": "img", ".jpeg": "img", ".webp": "img", ".gif": "img", ".avif": "img", ".bmp": "img",
	".jfif": "img", ".apng": "img", ".m4v": "video", ".aac": "audio",
	".mp4": "video", ".webm": "video", ".mov": "video", ".mkv": "video",
	".flac": "audio", ".mp3": "audio", ".wav": "audio", ".opus": "audio", ".ogg": "audio", ".m4a": "audio",
	".tif": "", ".tiff": "", ".exr": "", ".avi": "", ".latent": "", ".safetensors": "", ".txt": "", ".json": "",
	".glb": "", ".gltf": "", ".obj": "", ".fbx": "", ".ply": "", ".stl": "", ".usdz": "",
}

// IsMedia reports whether name has the extension of an image, video, sound or latent.
func IsMedia(name string) bool {
	extension := strings.ToLower(path.Ext(name))
	return mediaKinds[extension] != "" || strings.Contains(" .tif .tiff .exr .avi .latent .heic .heif .jxl .tga .hdr .psd .mpg .mpeg .wmv .flv .aif .aiff .wma ", " "+extension+" ")
}

// Folder is the output folder of one batch. A file that exists in it is complete.
type Folder struct {
	dir    string
	digits int
}

// OpenFolder creates dir if necessary. digest identifies the batch, which has total prompts. It refuses a
// folder whose files could be mistaken for this batch's results.
func OpenFolder(dir, digest string, total int) (*Folder, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, fmt.Errorf("cannot create the output folder: %w", err)
	}
	marker, err := os.ReadFile(filepath.Join(dir, markerName))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("cannot read the output folder: %w", err)
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("cannot read the output folder: %w", err)
	}
	isOurs := string(marker) == digest
	for _, entry := range entries {
		name := entry.Name()
		if !isOurs && ownName.MatchString(name) {
			return nil, fmt.Errorf("the folder %s has %s, which does not belong to this batch; choose another folder with --out", dir, name)
		}
		if isOurs && isPartial(name) {
			_ = os.Remove(filepath.Join(dir, name)) // A leftover only wastes space.
		}
	}
	if err := wholefile.Bytes(filepath.Join(dir, markerName), fileMode, []byte(digest)); err != nil {
		return nil, fmt.Errorf("cannot write to the output folder: %w", err)
	}
	return &Folder{dir: dir, digits: max(4, len(strconv.Itoa(total)))}, nil
}

// isPartial reports whether name is the temporary file of a download that was killed.
func isPartial(name string) bool {
	rest, isHidden := strings.CutPrefix(name, ".")
	return isHidden && ownName.MatchString(strings.TrimSuffix(rest, path.Ext(rest)))
}

// FileName returns the local name of a result's file: 0007.png for the first file of the seventh prompt,
// and 0007-2.png for its second. Only a known extension is taken from the server's name.
func (f *Folder) FileName(r batch.Result, file int) string {
	name := fmt.Sprintf("%0*d", f.digits, r.Index+1)
	if file > 0 {
		name += "-" + strconv.Itoa(file+1)
	}
	extension := strings.ToLower(path.Ext(r.Files[file].Name))
	if _, isKnown := mediaKinds[extension]; !isKnown {
		extension = ".bin"
	}
	return name + extension
}

// Has reports whether a file has been downloaded.
func (f *Folder) Has(name string) bool {
	info, err := os.Stat(filepath.Join(f.dir, name))
	return err == nil && info.Mode().IsRegular()
}

// Write creates or replaces a file atomically.
func (f *Folder) Write(name string, fill func(io.Writer) error) error {
	return wholefile.Write(filepath.Join(f.dir, name), fileMode, fill)
}

// Row is a result and the local names of its downloaded files.
type Row struct {
	batch.Result
	Saved []string `json:"saved"`
}

// Report is the content of the table and the contact sheet.
type Report struct {
	Batch batch.Status `json:"batch"`
	Rows  []Row        `json:"results"`
	// Labels has headings for parameter names. A parameter without an entry is shown by its name.
	Labels map[string]string `json:"-"`
}

func (r Report) label(name string) string {
	if label, ok := r.Labels[name]; ok {
		return label
	}
	return name
}

// WriteReport writes the contact sheet, and the table as JSON and CSV.
func (f *Folder) WriteReport(r Report) error {
	for page := range pageCount(r) {
		if err := f.Write(pageName(page), func(w io.Writer) error { return writeSheet(w, r, page) }); err != nil {
			return fmt.Errorf("cannot write the contact sheet: %w", err)
		}
	}
	if err := f.Write(jsonName, func(w io.Writer) error { return json.NewEncoder(w).Encode(r) }); err != nil {
		return fmt.Errorf("cannot write %s: %w", jsonName, err)
	}
	if err := f.Write(TableName, func(w io.Writer) error { return writeTable(w, r) }); err != nil {
		return fmt.Errorf("cannot write %s: %w; if a spreadsheet has it open, close it and run the command again", TableName, err)
	}
	return nil
}

// valueText returns the content of a JSON string, or any other value as JSON.
func valueText(value json.RawMessage) string {
	var text string
	if json.Unmarshal(value, &text) != nil {
		return string(value)
	}
	return text
}
