"""A Django shop whose web workers leave the slow work to tasks.

pip install "ray-sched[django]" gunicorn
export DJANGO_SETTINGS_MODULE=settings
python manage.py migrate
ray-sched up --detach
ray-sched deploy shop.tasks --env DJANGO_SETTINGS_MODULE --setup django:setup
gunicorn --workers 2 --preload wsgi
curl -X POST localhost:8000/orders/17/apples
curl localhost:8000/orders/17
ray-sched jobs
"""

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    execute_from_command_line()
