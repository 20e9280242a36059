/* Finds the modules that know an object by some name, and writes to none of their values.
 *
 * A loop in Python counts a reference to each value. In a forked worker, that copies every page with such a value.
 * The functions of Python's stable ABI are declared here, so that its headers need not be installed. */

#include <stddef.h>
#include <stdint.h>

typedef struct PyObject PyObject;

int PyDict_Next(PyObject *dict, ptrdiff_t *position, PyObject **key, PyObject **value);
PyObject *PyModule_GetDict(PyObject *module);
int PyList_Append(PyObject *list, PyObject *item);
PyObject *PyObject_Type(PyObject *object);
int PyType_IsSubtype(PyObject *type, PyObject *base);
void Py_DecRef(PyObject *object);
extern PyObject PyModule_Type;

int32_t elaswave_module_search_version(void) { return 1; }

static int may_hold(PyObject *module, PyObject *const *wanted, int64_t count) {
    PyObject *type = PyObject_Type(module);
    int is_module = PyType_IsSubtype(type, &PyModule_Type);
    Py_DecRef(type);
    if (!is_module) return 1; /* sys.modules may have any object */
    PyObject *value, *names = PyModule_GetDict(module);
    if (!names) return 1;
    for (ptrdiff_t position = 0; PyDict_Next(names, &position, NULL, &value);)
        for (int64_t index = 0; index < count; index++)
            if (value == wanted[index]) return 1;
    return 0;
}

/* Appends their names to `found`. The caller holds Python's lock. */
void elaswave_search_modules(PyObject *modules, PyObject *const *wanted, int64_t count, PyObject *found) {
    PyObject *name, *module;
    for (ptrdiff_t position = 0; PyDict_Next(modules, &position, &name, &module);)
        if (may_hold(module, wanted, count) && PyList_Append(found, name)) return;
}
