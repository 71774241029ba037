// Reading the files that the settings name.

package lockstep

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
)

const fileBytesMax = 4 << 20

var errFileTooLarge = errors.New("the file is larger than 4 MiB; check its path")

// readFile limits the read itself, because a pipe or a device reports no size.
func readFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, withoutPath(err)
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, fileBytesMax+1))
	if err != nil {
		return nil, withoutPath(err)
	}
	if len(content) > fileBytesMax {
		return nil, errFileTooLarge
	}
	return content, nil
}

// withoutPath removes the path from a file error, in case it is the secret itself, passed by mistake.
func withoutPath(err error) error {
	var pathError *fs.PathError
	if errors.As(err, &pathError) {
		err = pathError.Err
	}
	return fmt.Errorf("%w; the setting takes the path of a readable file, not its contents", err)
}
